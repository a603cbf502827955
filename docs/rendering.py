"""Sphinx extension for the docstrings of dbojax: links and fields."""

import functools
import html
import inspect
import re
from annotationlib import Format, get_annotations
from pathlib import Path
from urllib.parse import unquote

import pages
import public
import sources
from docutils import nodes
from sphinx.addnodes import pending_xref as LINK
from sphinx.errors import SphinxError

FETCHED = re.compile(
    r"<(?:script|img|iframe)[^>]*\ssrc=\"(?:https?:)?//[^\"]*\""
    r"|<link[^>]*\shref=\"(?:https?:)?//[^\"]*\""
    r"|@import[^;]*//[^;]*|url\(\s*[\"']?(?:https?:)?//[^)]*"
)


LINKED = re.compile(r"\s(?:href|src)=\"(?!\w+:|//)([^\"#?]*)[^\"#]*#?([^\"]*)\"")


def write_pages(app):
    """Write one page per module and per notebook before Sphinx reads any."""
    app.env.homes = public.write(Path(app.srcdir) / "reference")
    pages.write(Path(app.srcdir))


def link_pages(app, docname, source):
    """Turn links to files of the repository into links within the site."""
    if docname in pages.FILES:
        source[0] = pages.relinked(sources.linked(source[0]), docname)


def translate_markdown(app, docname, source):
    """Turn GitHub's inline math, and the comment with a page's index terms, to MyST."""
    source[0] = re.sub(r"\$(`[^`\n]+`)\$", r"{math}\1", source[0])
    source[0] = re.sub(r"\A<!-- index: (.*) -->", r"```{index} \1\n```", source[0])


def add_navigation(app, docname, source):
    """Add the sidebar, the reference and the help texts, which GitHub cannot show."""
    if docname == "index":
        for section in source[0].split("\n## ")[1:]:
            links = re.findall(r"^- \[(.+?)\]\((.+?)\)", section, re.MULTILINE)
            entries = [f"{text} <{pages.page_of(to, docname)}>" for text, to in links]
            caption = section.partition("\n")[0]
            source[0] += _toctree(f":caption: {caption}", "", *entries)
    elif docname == "api":
        source[0] = public.MODULE.sub(r"{py:mod}`\1`", source[0])
        modules = (f"reference/{module}" for module in public.modules())
        source[0] = source[0].replace("\n## ", _toctree("", *modules) + "\n## ", 1)
        source[0] += pages.commands()
    elif docname in _CHILDREN:
        children = _toctree(":glob:", "", _CHILDREN[docname])
        source[0] = source[0].replace("\n## ", f"{children}\n## ", 1)


_CHILDREN = {
    "gallery/index": "*",
    "results/README": "*",
    "project/contributing": "benchmarks",
}


def _toctree(*lines):
    body = "\n".join(lines).replace("`", "")
    return f"\n```{{toctree}}\n:hidden:\n{body}\n```\n"


def add_fields(app, what, name, obj, options, lines):
    """Add the fields of a NamedTuple or dataclass, with the comments in its source."""
    fields = getattr(obj, "__annotations__", None)
    if what != "class" or not fields or any(line == "Args:" for line in lines):
        return
    remarks = public.comments(inspect.cleandoc(inspect.getsource(obj)))
    told = [f"    {field}: {remarks[field]}" for field in fields if field in remarks]
    lines += ["", "Fields:", *told] if told else []


def keep_aliases(app, obj, is_method):
    """Give autodoc the annotations as text, in which aliases still have their names."""
    for each in filter(inspect.isfunction, {obj, inspect.unwrap(obj)}):
        each.__annotations__ = get_annotations(each, format=Format.STRING)


def name_types(app, what, name, obj, options, signature, returned):
    """Show type aliases and functions by their names."""
    wrapped = re.compile(r"(?:TypeAliasForwardRef\('|<function <?)([\w.]+)(?:'\)|>+)")
    return tuple(text and wrapped.sub(r"\1", text) for text in (signature, returned))


def skip_fields(app, what, name, obj, skip, options):
    """Skip fields, which are listed in the text of their class."""
    return True if type(obj).__name__ in ("_tuplegetter", "member_descriptor") else None


def link_literals(app, doctree):
    """Turn each ``dbo.part.name`` in the text into a link."""
    for literal in list(doctree.findall(nodes.literal)):
        path = re.match(r"dbo(?:jax)?((?:\.\w+)+)", literal.astext())
        home = app.env.homes.get(f"{public.ROOT}{path[1]}") if path else None
        if home and not isinstance(literal.parent, nodes.reference | LINK):
            link = LINK(
                "",
                literal.deepcopy(),
                refdomain="py",
                reftype="obj",
                reftarget=home,
                refexplicit=True,
                refdoc=app.env.current_document.docname,
            )
            literal.replace_self(link)


def resolve(app, env, node, contnode):
    """Resolve links by ``dbo.`` path, by definition, or by name in the same module."""
    if node.get("refdomain") != "py":
        return None
    target = re.sub(r"^dbo\.", f"{public.ROOT}.", node["reftarget"])
    home = env.homes.get(target) or _sibling(env, node, target)
    if home is None:  # types of others, and words in single backticks, are no links
        role = node["reftype"] != "obj" and isinstance(contnode, nodes.literal)
        ours = target.startswith(public.ROOT) or "." not in target
        return None if role and ours else contnode
    node["reftarget"] = home
    domain = env.get_domain("py")
    return domain.resolve_xref(
        env, node["refdoc"], app.builder, "obj", home, node, contnode
    )


def _sibling(env, node, target):
    """Find a name in the module of the object whose docstring refers to it."""
    shown = ".".join(filter(None, (node.get("py:module"), node.get("py:class"))))
    beside = {home for path, home in env.homes.items() if path.endswith(f".{target}")}
    near = {home for home in beside if home.startswith(shown)}
    return next(iter(near or beside)) if len(near or beside) == 1 else None


def broken_links(directory):
    """Return the links in built pages that lead to no file, or to no place in it."""

    @functools.cache
    def text(path):
        return path.read_text("utf-8") if path.suffix == ".html" else ""

    found = set()
    for page in directory.rglob("*.html"):
        for link, place in LINKED.findall(text(page)):
            path = (page.parent / unquote(link)).resolve() if link else page
            place = html.unescape(unquote(place))
            good = path.is_file() and (not place or f'id="{place}"' in text(path))
            if not good:
                found.add(f"{page.relative_to(directory)}: {link}#{place}")
    return sorted(found)


def write_sources(app, error):
    """Add the files of the package to which the pages link."""
    if not error and app.builder.name == "html":
        sources.write(Path(app.outdir))


def check(app, error):
    """Fail if a name is missing, a link is broken, or a page needs the network."""
    if error or app.builder.name != "html":
        return
    shown = {entry[0] for entry in app.env.get_domain("py").get_objects()}
    missing = sorted(set(app.env.homes.values()) - shown)
    fetched = [
        f"{path.relative_to(app.outdir)}: {found[0]}"
        for pattern in ("*.html", "*.css")
        for path in Path(app.outdir).rglob(pattern)
        for found in FETCHED.finditer(path.read_text("utf-8"))
    ]
    faults = [*missing, *fetched, *broken_links(Path(app.outdir))]
    if faults:
        raise SphinxError("\n".join(["The site is incomplete:", *faults]))


def setup(app):
    """Register the functions above."""
    app.connect("builder-inited", write_pages)
    app.connect("source-read", add_navigation)
    app.connect("source-read", link_pages)
    app.connect("source-read", translate_markdown)
    app.connect("autodoc-process-docstring", add_fields, priority=400)
    app.connect("autodoc-before-process-signature", keep_aliases)
    app.connect("autodoc-process-signature", name_types)
    app.connect("autodoc-skip-member", skip_fields)
    app.connect("doctree-read", link_literals)
    app.connect("missing-reference", resolve)
    app.connect("build-finished", write_sources)
    app.connect("build-finished", check)
    return {"parallel_read_safe": True, "parallel_write_safe": True}
