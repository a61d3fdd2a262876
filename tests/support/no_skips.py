"""A pytest plug-in that turns each skipped test or file into a failure with the same reason.

Load it with `-p support.no_skips` in runs that are meant to have everything installed. With `--part`, it applies
only to the tests in tests/claims.txt. A test may always skip for lack of a public data set.
"""

from __future__ import annotations

import pytest

from support.parts import is_claim


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    return _fail_if_skipped((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return _fail_if_skipped((yield), collector.config)


def _fail_if_skipped(report, config):
    if report.skipped and not hasattr(report, "wasxfail"):
        _file, _line, reason = report.longrepr
        if "$FOGLEARN_DATA" in reason or (config.getoption("--part", None) and not is_claim(report.nodeid)):
            return report
        report.outcome = "failed"
        report.longrepr = f"This test must run here. {reason}"
    return report
