"""The examples of the gallery, compared with their baselines on published data."""

from benchmarks.common.report import ROOT

PAGE = ROOT / "benchmarks" / "results" / "gallery.md"
TITLE = "The gallery and its baselines"
