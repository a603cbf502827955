"""A plugin that lists the tests that take much CPU time, with their child processes."""

import os

import pytest

LIMIT = 30  # seconds


def _spent():
    return sum(os.times()[:4])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    item.cpu_at_start = _spent()
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if call.when == "teardown":  # xdist passes a report's attributes on
        report.cpu_seconds = _spent() - item.cpu_at_start
    return report


def pytest_terminal_summary(terminalreporter):
    costly = [
        (report.cpu_seconds, report.nodeid)
        for reports in terminalreporter.stats.values()
        for report in reports
        if getattr(report, "cpu_seconds", 0) > LIMIT
    ]
    if costly:
        terminalreporter.section(f"over {LIMIT} CPU seconds")
    for seconds, test in sorted(costly, reverse=True):
        terminalreporter.line(f"{seconds:4.0f} s  {test}")
