"""The notebooks in JupyterLab and the search of the site, in headless Chromium.

`pytest -m browser` needs the extra `browser`, and Chromium or Chrome on the PATH. It
prints the seconds that users would wait. With `DBOJAX_QUICK`, the notebooks compile
with less optimization, as the other tests do.
"""

import contextlib
import functools
import http.server
import json
import os
import re
import secrets
import shutil
import subprocess
import sys
import threading
import time
from pathlib import Path
from urllib.parse import quote

import pytest

pytestmark = [pytest.mark.release, pytest.mark.browser]

ROOT = Path(__file__).parents[2]
PATIENCE = 900  # seconds; every wait ends as soon as its condition holds
SEARCHES = {
    "decentralized": "c2dfb",
    "federated learning": "rabo",
    "hyperparameter optimization": "tutorial",
    "meta-learning": "concepts",
    "gradient compression": "compression",
    "error feedback": "compressed_soba",
    "checkpoint": "running",
    "DiLoCo": "optax",
    "data attribution": "applications",
    "pmap": "devices",
    **dict.fromkeys(["C²DFB", "C2DFB"], "c2dfb"),
    **dict.fromkeys(["C-SOBA", "CM-SOBA", "EF-SOBA"], "compressed_soba"),
    **dict.fromkeys(["RABO", "RAFBO"], "rabo"),
    **dict.fromkeys(["(FG)²U", "FG2U"], "fg2u"),
    "CD-Adam": "cd_adam",
}


@pytest.fixture(scope="module")
def browser():
    playwright = pytest.importorskip("playwright.sync_api")
    names = "chromium", "google-chrome", "chromium-browser"
    program = next(filter(None, map(shutil.which, names)), None)
    if program is None:
        pytest.skip("Chromium is not installed.")
    loopback_only = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    with playwright.sync_playwright() as driver:
        options = ["--disable-gpu", "--no-proxy-server", loopback_only]
        launch = functools.partial(driver.chromium.launch, timeout=1000 * PATIENCE)
        with launch(executable_path=program, args=options) as browser:
            yield browser


@pytest.fixture
def page(browser):
    with browser.new_context(viewport={"width": 1200, "height": 1000}) as context:
        context.set_default_timeout(1000 * PATIENCE)
        yield context.new_page()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Serve the site that `$DBOJAX_SITE` names, or build one; yield its address."""
    directory = os.environ.get("DBOJAX_SITE")
    if directory is None:
        directory = tmp_path_factory.mktemp("site")
        sphinx = sys.executable, "-m", "sphinx", "-q"
        subprocess.run([*sphinx, ROOT / "docs", directory], check=True)
    files = functools.partial(http.server.SimpleHTTPRequestHandler, directory=directory)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), files) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_the_search_finds_the_page_among_its_first_three_hits(page, site):
    missed = {}
    for words, wanted in SEARCHES.items():
        page.goto(f"{site}/search.html?q={quote(words)}")
        # Hits appear one by one, the best first; the summary follows the last.
        hits = page.locator("ul.search > li > a")
        hits.nth(2).or_(page.locator(".search-summary:not(:empty)")).first.wait_for()
        first = [hit.get_attribute("href") for hit in hits.all()[:3]]
        if f"{wanted}.html" not in [link.partition("#")[0] for link in first]:
            missed[words] = first
    assert not missed


STOPPED = (
    """import sys, time, jax, numpy as np, dbojax as dbo
task = dbo.tasks.quadratic(n=4, dx=3, dy=5)
method = dbo.algorithms.c_soba(
    task.problem, compressor=dbo.compressors.random_k(0.5), upper_step=1e-4,
    lower_step=0.01)
key, start = jax.random.key(0), method.init(*dbo.replicate((task.x0, task.y0), 4))
ends = []
def note(state):
    ends.append(time.time())
    return {"<b>$x$</b>": state.x[0, 0]}
options = {"every": 1000, "measure": 100, "evaluate": note}
method""",
    """dbo.run(method, key, start, task.batch, 10**8, **options,
        callbacks=[dbo.progress(plot=True)])""",
    """stop, times = sys.last_value, np.array(ends)
steps = len(stop.history) + 2000
given = task.batch, steps
state, history = dbo.run(
    method, key, stop.state, *given, resume=stop.history, **options)
whole, rows = dbo.run(method, key, start, *given, **options)
jax.tree.map(np.testing.assert_array_equal, state, whole)
for name in set(rows) - {"seconds"}:
    np.testing.assert_array_equal(history[name], rows[name])
display(state, history)""",
)


def notebook_of(sources):
    empty = {
        "cell_type": "code",
        "metadata": {},
        "outputs": [],
        "execution_count": None,
    }
    cells = [empty | {"source": source} for source in sources]
    metadata = {"kernelspec": {"name": "python3", "display_name": "Python 3"}}
    return {"cells": cells, "metadata": metadata, "nbformat": 4, "nbformat_minor": 4}


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    """Start JupyterLab with copies of the notebooks and of the package alone."""
    pytest.importorskip("jupyterlab")
    home = tmp_path_factory.mktemp("lab")
    shutil.copytree(ROOT / "notebooks", home / "notebooks")
    (home / "notebooks" / "stop.ipynb").write_text(json.dumps(notebook_of(STOPPED)))
    shutil.copytree(ROOT / "dbojax", home / "packages" / "dbojax")
    settings = home / "settings" / "@jupyterlab" / "notebook-extension"
    settings.mkdir(parents=True)
    # Otherwise only the cells on the screen exist.
    (settings / "tracker.jupyterlab-settings").write_text('{"windowingMode": "none"}')
    token, flags = secrets.token_hex(), ""  # as users have them
    if os.environ.get("DBOJAX_QUICK"):  # level 0 would slow down their long runs
        flags = os.environ["XLA_FLAGS"].replace("level=0", "level=1")
    environment = os.environ | {
        "PYTHONPATH": str(home / "packages"),
        "XLA_FLAGS": flags,
        "JUPYTER_TOKEN": token,
        "JUPYTERLAB_SETTINGS_DIR": str(home / "settings"),
        "JUPYTERLAB_WORKSPACES_DIR": str(home / "workspaces"),
        "IPYTHONDIR": str(home / "ipython"),
        **{f"JUPYTER_{n}_DIR": str(home / n) for n in ("CONFIG", "DATA", "RUNTIME")},
    }
    command = [
        *(sys.executable, "-m", "jupyterlab", "--no-browser", "--allow-root"),
        *("--ip=127.0.0.1", "--port=0", "--expose-app-in-browser"),
        "--LabApp.extension_manager=readonly",
        "--LabApp.check_for_updates_class=jupyterlab.NeverCheckForUpdate",
    ]
    with subprocess.Popen(command, cwd=home / "notebooks", env=environment) as server:
        try:
            port = port_of(server, home / "RUNTIME")
            yield f"http://127.0.0.1:{port}/lab/tree/{{}}?reset&token={token}".format
        finally:
            server.terminate()  # it shuts its kernels down


def port_of(server, runtime):
    """Wait until JupyterLab has written the port that it listens on."""
    deadline = time.monotonic() + PATIENCE
    while server.poll() is None and time.monotonic() < deadline:
        for file in runtime.glob("jpserver-*.json"):
            with contextlib.suppress(json.JSONDecodeError):  # still being written
                return json.loads(file.read_text())["port"]
        time.sleep(0.1)
    pytest.fail("JupyterLab did not start.")


SESSION = "window.jupyterapp?.shell.currentWidget?.sessionContext"
RUN_ALL = """void jupyterapp.commands.execute("notebook:run-all-cells")
    .finally(() => window.hasRun = true)"""
# The text of an error in any cell, or else a new figure below the controls.
OUTCOME = """before => {
    const outputs = [...document.querySelectorAll(".jp-OutputArea-output")];
    const error = outputs.find(output => output.textContent.includes("Traceback"));
    const figure = document.querySelector(".widget-interact img")?.src;
    return error?.textContent ?? (figure !== before && figure);
}"""
# Count the compilations of the kernel from now on.
LISTEN = """
import jax
compiled = []
jax.monitoring.register_event_duration_secs_listener(
    lambda event, *_, **__: compiled.append(event.endswith("backend_compile_duration")))
"""
COMPILATIONS = f"""async code => {{
    const request = {{code, user_expressions: {{count: "sum(compiled)"}}}};
    const reply = await {SESSION}.session.kernel.requestExecute(request).done;
    return Number(reply.content.user_expressions.count.data["text/plain"]);
}}"""


def open_notebook(page, address):
    page.goto(address)
    page.wait_for_function(f"{SESSION}?.isReady && {SESSION}.session?.kernel != null")
    page.evaluate(f"{SESSION}.session.kernel.info")  # resolves once the kernel answers


def next_figure(page, before=None):
    outcome = page.wait_for_function(OUTCOME, arg=before, polling=50).json_value()
    assert outcome.startswith("data:image/png"), outcome
    return outcome


@pytest.mark.parametrize("name", sorted(p.name for p in ROOT.glob("notebooks/*.ipynb")))
def test_sliders_redraw_the_figure(page, lab, name):
    open_notebook(page, lab(name))
    page.locator(".jp-RenderedImage img").first.wait_for(state="attached")  # stored
    start = time.perf_counter()
    page.evaluate(RUN_ALL)
    page.wait_for_function("window.hasRun", polling=500)
    figure, sliders = next_figure(page), page.locator(".widget-interact .noUi-handle")
    print(f"{name}, all cells: {time.perf_counter() - start:.0f} s")
    assert page.evaluate(COMPILATIONS, LISTEN) == 0
    source = (ROOT / "notebooks" / name).read_text("utf-8")
    assert sliders.count() == source.count("Slider(") >= 2
    for number, slider in enumerate(sliders.all()):
        start = time.perf_counter()
        slider.press("ArrowRight")
        figure = next_figure(page, figure)
        print(f"{name}, slider {number}: {time.perf_counter() - start:.1f} s")
        assert page.evaluate(COMPILATIONS, "") == 0  # so it answers within seconds
    page.evaluate(f"{SESSION}.shutdown()")


def test_the_curve_grows_and_the_stop_button_keeps_the_run(page, lab, tmp_path):
    open_notebook(page, lab("stop.ipynb"))
    cells = page.locator(".jp-CodeCell")
    page.evaluate(RUN_ALL)
    curve, seen = cells.nth(1).locator(".jp-RenderedImage img"), set()
    while len(seen) < 3:
        seen.add(curve.get_attribute("src"))  # raises if there are two figures
        time.sleep(0.1)
    page.locator('[data-command="notebook:interrupt-kernel"]').first.click()
    pressed = time.time()
    cells.nth(1).get_by_text("Stopped after step").wait_for()
    page.wait_for_function("window.hasRun")
    cells.nth(2).locator(".cm-content").click()
    page.keyboard.press("Control+Enter")
    outputs = cells.nth(2).locator(".jp-OutputArea")
    outputs.get_by_text(re.compile("History of|Traceback")).first.wait_for()
    assert "Traceback" not in outputs.inner_text(), outputs.inner_text()
    assert "<b>$x$</b>" in outputs.inner_text()
    # The notice names the end of the chunk in which the signal came, if it came in one.
    text = cells.nth(1).inner_text()
    assert len(set(re.findall(r"Stopp\w+ after step (\d+)", text))) == 1
    late = page.evaluate(COMPILATIONS, f"compiled = [int((times > {pressed}).sum())]")
    print(f"Chunks that ended after the click: {late}")
    page.set_viewport_size({"width": 1200, "height": 3000})
    for theme in "Light", "Dark":
        change = f'{{theme: "JupyterLab {theme}"}}'
        page.evaluate(f'jupyterapp.commands.execute("apputils:change-theme", {change})')
        page.wait_for_function(f'document.body.dataset.jpThemeName.endsWith("{theme}")')
        page.locator("#jupyterlab-splash").wait_for(state="detached")
        page.screenshot(path=tmp_path / f"{theme}.png")
    page.evaluate(f"{SESSION}.shutdown()")
