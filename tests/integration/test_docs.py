"""The reference site has every public name; `make docs` itself checks the rest."""

import importlib
import inspect
import re
import textwrap
from pathlib import Path

import pytest

import dbojax

DOCS = Path(__file__).parents[2] / "docs"
README = (DOCS.parent / "README.md").read_text("utf-8")


@pytest.fixture
def public(monkeypatch):
    monkeypatch.syspath_prepend(str(DOCS))
    return importlib.import_module("public")


def packages(module=dbojax):
    """All public packages, found through the exports of their parents."""
    yield module
    for name in getattr(module, "__all__", ()):
        if hasattr(value := getattr(module, name), "__path__"):
            yield from packages(value)


def test_every_public_name_is_on_a_page(public, tmp_path):
    home = public.write(tmp_path)
    pages = {page.stem: page.read_text() for page in tmp_path.glob("*.rst")}
    for module in packages():
        for name, value in vars(module).items():
            ours = getattr(value, "__module__", "").startswith("dbojax")
            if ours and not name.startswith("_") and callable(value):
                path = home[f"{module.__name__}.{name}"]
                page = pages[path.rpartition(".")[0]]
                kind = "class" if inspect.isclass(value) else "function"
                assert f".. auto{kind}:: {path}\n" in page


def test_the_index_leads_to_every_page(public):
    index = set((DOCS / "api.rst").read_text().split())
    assert not public.modules().keys() - index


def test_comments_are_found_behind_and_above(public):
    source = """
class Part(NamedTuple):
    a: int  # behind
    # above b,
    # on two lines
    b: tuple[int, int] = (0, 0)
    c: int

x = 3  # E|v|^2, z_
"""
    assert public.comments(source) == {
        "a": "behind",
        "b": "above b, on two lines",
        "x": r"E\|v\|^2, z\_",
    }


@pytest.mark.slow
def test_the_nodes_of_the_readme_learn_all_classes():
    (code,), names = re.findall(r"```python\n(.*?)```", README, re.DOTALL), {}
    exec(code, names)
    assert names["accuracy"] > 0.9


@pytest.mark.slow
def test_the_script_for_several_hosts_resumes(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    page = (DOCS / "howto" / "cluster.rst").read_text("utf-8")
    block = re.findall(r"code-block:: python\n\n(.*?)\n\n\S", page, re.DOTALL)[0]
    for steps, shown in ((20, ["10", "20"]), (40, ["30", "40"])):
        script = textwrap.dedent(block).replace("1001", f"{steps + 1}")
        Path("train.py").write_text(script, "utf-8")
        assert dbojax.processes.launch(["train.py"], n=2, devices=2) == 0
        printed, errors = capfd.readouterr()
        # Gloo prints, too: "Rank 0 is connected to ..."
        found = re.findall(r"^saved (\d+)$", printed, re.MULTILINE)
        assert found == shown, printed + errors


@pytest.mark.parametrize("name", ["README", "CONTRIBUTING", "benchmarks/README"])
def test_links_lead_somewhere(name):
    page = (DOCS.parent / name).with_suffix(".md")
    for link in re.findall(r"\]\((?!https:)(.*?)\)", page.read_text("utf-8")):
        assert (page.parent / link).exists(), link


def test_the_versions_agree():
    for name, words in (("CITATION.cff", "\nversion: "), ("CHANGELOG.md", "\n## ")):
        text = (DOCS.parent / name).read_text("utf-8")
        assert text.partition(words)[2].startswith(dbojax.__version__), name
