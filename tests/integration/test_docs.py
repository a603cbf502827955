"""The reference site has every public name; `make docs` itself checks the rest."""

import argparse
import csv
import doctest
import importlib
import inspect
import re
import shlex
from pathlib import Path

import jax
import numpy as np
import pytest

import dbojax
from dbojax import cli
from dbojax.bench import command, presets, sweeps
from dbojax.bench.registry import entries
from dbojax.bench.sources import command as sources_command

DOCS = Path(__file__).parents[2] / "docs"
README = (DOCS.parent / "README.md").read_text("utf-8")
MANUAL = [DOCS.parent / "README.md", *sorted(DOCS.glob("*.md"))]


def read(page):
    return (DOCS / f"{page}.md").read_text("utf-8")


def fences(text, language="python"):
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def statements(page):
    examples = doctest.DocTestParser().get_examples(read(page))
    return [example.source for example in examples]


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


def test_the_reference_has_each_name_of_an_all_once_and_no_other(public, tmp_path):
    home = public.write(tmp_path)
    pages = "".join(page.read_text() for page in tmp_path.glob("*.rst"))
    shown = re.findall(r"^\.\. auto(?:class|function):: (.*)", pages, re.MULTILINE)
    wanted = {
        home[f"{module.__name__}.{name}"]
        for module in map(importlib.import_module, public.modules())
        for name in module.__all__
        if inspect.isfunction(value := getattr(module, name)) or inspect.isclass(value)
        if value.__module__.startswith("dbojax")
    }
    assert sorted(shown) == sorted(wanted)
    assert {module.__name__ for module in packages()} <= public.modules().keys()


def test_the_main_names_come_first(public):
    opening = read("api").partition("## Main names")[2].partition("## Modules")[0]
    assert public.main_names(opening) == public.main_names(dbojax.__doc__)
    order = [name.path for name in public.names_of("dbojax")]
    assert order.index("dbojax.run") < order.index("dbojax.load")


def test_the_index_leads_to_every_page(public):
    index = set(re.findall(r"`([\w.]+)`", read("api")))
    assert not public.modules().keys() - index
    linked = re.findall(r"\]\((\w+)\.md\)", read("index"))
    assert sorted([*linked, "index"]) == sorted(page.stem for page in MANUAL[1:])


@pytest.mark.usefixtures("public")
def test_the_pages_name_functions_that_their_files_define():
    sources = importlib.import_module("sources")
    text = "".join(page.read_text("utf-8") for page in MANUAL)
    links = sources.LINK.findall(text)
    directories = [directory for _, directory in sources.DIRECTORY.findall(text)]
    assert len(links) + len(directories) == text.count("](../dbojax/")
    systems = (DOCS.parent / "dbojax/_systems").glob("*/published.py")
    assert {Path(d).name for d in directories} == {f.parent.name for f in systems}
    for name, file in links:
        assert name in sources.definitions(file), file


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


def run_example(source, old="", new=""):
    """Run an example by itself; return its variables."""
    names = {}
    assert old in source
    with jax.enable_x64(False):
        exec(source.replace(old, new), names)
    return names


@pytest.mark.filterwarnings("ignore:The optimizer sees no mesh")  # eight test devices
def test_the_examples_of_the_readme_print_what_it_says(capsys):
    def printed(old, new, source):
        run_example(source, old, new)
        return capsys.readouterr().out.splitlines()[-1]

    loop, bilevel = fences(README)
    text = " ".join(README.split())
    names = run_example(loop + bilevel)
    first, second = capsys.readouterr().out.splitlines()
    said = re.search(r"It prints about `(\d+)%(.*?)`\. .*? with (\d+) times the", text)
    dense = (
        "optax.chain(dbo.communicate(dbo.channels.server(), nodes=6), optax.adam(0.03))"
    )
    plain = printed(re.search("tx = (.*)", loop)[1], dense, loop)
    for line in (first, plain):
        assert abs(int(line.partition("%")[0]) - int(said[1])) <= 1
    assert first.endswith(said[2])
    saving = names["sent"].megabytes_parallel / names["sent"].megabytes
    assert round(saving) == int(said[3])
    assert f"It prints `{second}`." in text

    both = loop.partition("images, labels =")[0] + bilevel
    choco = re.search(r"choco\(.*", bilevel)[0]
    loss, sent = printed(choco, "exact(ring)", both).split(" for ")
    assert second.startswith(loss)
    assert f"this validation loss costs {sent}." in text
    frozen = printed("sgd(1.0)", "sgd(0.0)", both).split()[1]
    assert f"An untuned x gives {frozen}." in text
    with jax.enable_x64(False):
        result = eval(re.search(r"`(dbo\.minimize\(.*?\))`", README)[1], names)
    assert result.status == "success"
    assert "no minimum" not in str(result)
    assert abs(result.loss - names["log"]["upper"][-1]) < 0.01


@pytest.mark.parametrize("is_dense", [False, True])
def test_the_example_of_ef_soba_plus_prints_what_its_page_says(is_dense, capsys):
    page = read("choosing")
    (example,) = fences(page)
    run_example(example, "steps=300", "steps=300" + ", compressor=None" * is_dense)
    accuracy, sent = re.findall(r"\d[\d.]*", capsys.readouterr().out)
    said = re.findall(r"prints about (\d+)% for ([\d.]+) MB", page)[is_dense]
    assert abs(int(accuracy) - int(said[0])) <= 1
    assert sent == said[1]


def program_on_sources():
    page = read("networks")
    return page, fences(page)[0]


@pytest.mark.release
def test_the_program_on_weight_decay_learns_what_its_page_says():
    page = read("networks")
    sources, decay = fences(page)
    program = sources.partition("problem = ")[0] + decay
    names = run_example(program)
    frozen = run_example(program, "step=adam", "step=adam, bounds=(None, np.log(1e-5))")
    said = re.search(r"near (\S+), and the test loss near (\S+)\. .* is (\S+)\.", page)
    found = np.exp(names["x"]), names["loss"], frozen["loss"]
    np.testing.assert_allclose(found, np.float64(said.groups()), rtol=0.2)
    assert names["loss"] < frozen["loss"] / 2


@pytest.mark.release
def test_the_program_on_sources_needs_its_upper_level():
    page, program = program_on_sources()
    names = run_example(program)
    assert names["accuracy"] > 0.8
    is_wrong = np.arange(40) % 10 < 6
    assert names["x"][is_wrong].max() < -2 < 2 < np.median(names["x"][~is_wrong])
    dense = 2 * sum(a.nbytes for a in jax.tree.leaves(names["state"][:3]))
    assert names["history"]["total_bytes"][0] < dense / 15

    frozen = run_example(program, "steps=400", "steps=400, bounds=(0, 0)")
    assert not frozen["x"].any()
    assert frozen["accuracy"] < names["accuracy"] - 0.1

    # The strongest simple remedy: the same training on the trusted images alone.
    images, trusted = (
        "images[rows], noisy, source",
        "images[trusted], labels[trusted], source[:, :10]",
    )
    alone = run_example(program, images, trusted)
    assert alone["accuracy"] < names["accuracy"]
    said = list(map(int, re.findall(r"(?:prints|gives) about (\d+)%", page)))
    found = [100 * run["accuracy"] for run in (names, frozen, alone)]
    np.testing.assert_allclose(found, said, atol=3)


@pytest.mark.release
def test_a_given_penalty_keeps_the_weights_of_all_correct_sources():
    x = run_example(program_on_sources()[1], "=adam", "=adam, penalty=2")["x"]
    is_wrong = np.arange(40) % 10 < 6
    assert x[is_wrong].max() < -2 < 0 < x[~is_wrong].min()


@pytest.mark.release
def test_the_sparse_recipe_learns_the_sources_of_the_tutorial():
    sources = statements("compression")
    recipe = "".join(s for s in sources if s.startswith(("c =", "adam =", "def s")))
    program = program_on_sources()[1].replace("batches, 400", "batches, 300")
    line = re.search("method = .*", program)[0]
    names = run_example(program, line, recipe + "method = sparse_method(problem)")
    assert names["accuracy"] > 0.75  # the trusted images alone give 0.73
    assert names["x"][np.arange(40) % 10 < 6].max() < -2


def cells(line):
    return [cell.strip(" %") for cell in line.split("|")[2:-1]]


def measured(page, heading, row):
    """The cells of the first row with this label after a heading of a result page."""
    text = (DOCS.parent / f"benchmarks/results/{page}.md").read_text("utf-8")
    rest = text[text.index(f"## {heading}") :]
    return cells(re.search(rf"^\| {re.escape(row)}.*", rest, re.M)[0])


def test_the_headline_of_the_readme_is_that_of_the_suite():
    text, lost, ratios = " ".join(README.split()), {}, []
    for pair in presets.PAIRS:
        *scores, largest, fewer = measured("suite", "Overview", pair.title)
        row = re.search(rf"^\| {re.escape(pair.title)} .*", README, re.M)[0]
        assert re.findall(r"\d+\.\d", row) == scores
        assert cells(row)[-1] == fewer
        lost[pair.title] = float(largest.split(",")[0])
        ratios += map(int, re.findall(r"\d+", fewer))
    assert f"{min(ratios)} to {max(ratios)} times fewer bytes" in README
    named = "{} points for RAFBO+, and {} for the others."
    worst = lost.pop("RAFBO+"), max(lost.values())
    assert named.format(*worst) in text
    with (DOCS.parent / "benchmarks/results/suite.csv").open(encoding="utf-8") as file:
        rows = [row for row in csv.DictReader(file) if row["part"] == "rafbo"]
    ours, uncompressed = (
        np.array([float(row["MB"]) for row in rows if row["method"] == method])
        for method in ("RAFBO+", "without compression")
    )
    (alone,) = set(np.round(uncompressed / ours))
    assert f"compression saves a factor of about {alone:.0f}," in text


def test_the_readme_divides_the_saving_as_the_ranking_does():
    page, text = read("../benchmarks/results/ranking"), " ".join(README.split())
    rows = re.findall(r"^\| (?:coefficients|representation), .*", page, re.M)
    rows = [[cell.strip() for cell in row.split("|")[1:-1]] for row in rows]
    rings = [float(row[4]) for row in rows if "ring" in row[0]]
    larger = read("../benchmarks/results/realistic")
    ratio = float(re.search(r"geometric mean of \*\*(\S+)\*\*", larger)[1])
    assert f"about {ratio:.1f} times the bytes of a tuned SOBA" in text
    ours = f"{1 / max(rings):.1f} to {1 / min(rings):.1f}"
    assert f"needs {ours} times the bytes of the best tuned" in text


@pytest.mark.parametrize("page", MANUAL, ids=lambda page: page.stem)
def test_a_page_needs_no_sphinx(page):
    """A repository's viewer expands neither directives nor roles."""
    assert not re.findall(r"```\{|[:{]\w+[:}]`\w", page.read_text("utf-8"))


def test_the_index_has_every_notebook():
    index = DOCS.parent / "notebooks/README.md"
    linked = re.findall(r"\w+\.ipynb", index.read_text("utf-8"))
    assert sorted(linked) == sorted(p.name for p in index.parent.glob("*.ipynb"))


@pytest.mark.release
def test_the_script_for_several_hosts_resumes(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    (block,) = fences(read("devices"))
    for steps, shown in ((20, ["10", "20"]), (40, ["30", "40"])):
        script = block.replace("1001", f"{steps + 1}")
        Path("train.py").write_text(script, "utf-8")
        assert dbojax.processes.launch(["train.py"], n=2, devices=2) == 0
        printed, errors = capfd.readouterr()
        # Gloo prints, too: "Rank 0 is connected to ..."
        found = re.findall(r"^saved (\d+)$", printed, re.MULTILINE)
        assert found == shown, printed + errors


def bench_commands(page):
    """The arguments of each `dbojax bench` on a page."""
    lines = re.findall(r"\$ dbojax bench (.*)", read(page))
    assert lines
    return list(map(shlex.split, lines))


@pytest.mark.parametrize("page", ["benchmarks", "applications"])
def test_the_commands_of_the_pages_are_accepted(page, tmp_path):
    parser, file = argparse.ArgumentParser(), tmp_path / "page.toml"
    command.add_arguments(parser)
    lines, text = bench_commands(page), read(page)
    for block in fences(text, "toml"):
        file.write_text(block, "utf-8")
        lines.append([str(file)])
    for option in re.findall(r"\| `(--[\w-]+ [^`]+)`", text):  # those in tables
        parser.parse_args(shlex.split(option))
    for flags in map(parser.parse_args, lines):
        if sources_command.is_requested(flags):
            assert sources_command._options(flags).methods
            continue
        for experiment in command.experiments_of(flags):
            for _, point in sweeps.expanded(experiment):
                assert entries.entries_of(point)


@pytest.mark.release
@pytest.mark.usefixtures("bench_on_one_device")
def test_the_tutorial_runs_from_the_shell(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sources = statements("tutorial")
    starts = "import", "def", "problem", "ours"
    kept = [each for each in sources if each.startswith(starts)]
    Path("mine.py").write_text("".join(kept), "utf-8")
    (words,) = bench_commands("tutorial")
    words[words.index("--methods") + 1] += ",mine.py:ours"
    short = "--budget rounds:44 --seeds 1 --tune 2 --controls none"
    further = "--messages top_k:0.3 --grid momentum=0,0.5 --batch-size 10"
    assert cli.main(["bench", *words, *short.split(), *further.split()]) == 0
    table = Path("runs/mine/summary.tex").read_text("utf-8")
    assert all(name in table for name in ("tracking", "DFB+", "D-SOBA", "Ours"))


def anchors(page):
    """The anchors that GitHub gives the headings of a page."""
    headings = re.findall(r"^#+ (.*)", page.read_text("utf-8").lower(), re.MULTILINE)
    return {re.sub(r"[^\w -]|²", "", text).replace(" ", "-") for text in headings}


def test_links_lead_somewhere():
    patterns = "*.md", "docs/*.md", "benchmarks/**/*.md", "examples/**/*.md"
    patterns += "notebooks/*.md", "notebooks/*.ipynb"
    broken = []
    for page in (page for pattern in patterns for page in DOCS.parent.glob(pattern)):
        prose = re.sub(r"(?ms)^```.*?^```$|`[^`\n]*`", "", page.read_text("utf-8"))
        for link in re.findall(r"\]\((?!https?:)([\w./#-]+)\)", prose):
            file, _, anchor = link.partition("#")
            target = page.parent / file if file else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                broken.append(f"{page.name}: {link}")
    assert not broken


@pytest.mark.parametrize("page", MANUAL, ids=lambda page: page.stem)
def test_equations_avoid_what_github_cannot_render(page):
    inline, fenced = r"(?<![^\s(])\$`([^`\n]+)`\$(?!\w)", r"(?ms)^```math\n(.*?)^```$"
    text = page.read_text("utf-8")
    for equation in re.findall(inline, text) + re.findall(fenced, text):
        assert not re.search(r"\\operatorname|\\phantom|\\mbox|<\S", equation), equation
        assert "\\\\" not in equation or "\\begin{" in equation, equation
    # Markdown would consume escapes between bare dollars. Math in a list's fence or in
    # a link stays raw, and a bar ends a table's cell.
    prose = re.sub(r"(?ms)^```.*?^```$", "", text)
    rest = re.sub(inline, lambda math: "\1" if "|" in math[1] else "\0", prose)
    assert not re.findall(
        r"(?m).*(?:\$|```math|\[[^]]*[\x00\x01][^]]*\]\().*|^\|.*\x01", rest
    )


def test_the_versions_agree():
    for name, words in (("CITATION.cff", "\nversion: "), ("CHANGELOG.md", "\n## ")):
        text = (DOCS.parent / name).read_text("utf-8")
        assert text.partition(words)[2].startswith(dbojax.__version__), name
