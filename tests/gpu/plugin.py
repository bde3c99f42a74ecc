"""The pytest plugin of ``make test-gpu``: emulate CUDA if there is no GPU, and report a skipped GPU test as failed."""

import pytest
import torch
from gpu.emulation import device


def pytest_configure():
    if not torch.cuda.is_available():
        device.install()


def pytest_report_header():
    return f"CUDA devices: {torch.cuda.device_count()} x {torch.cuda.get_device_name(0)}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.skipped and item.get_closest_marker("gpu"):
        report.outcome, report.longrepr = "failed", f"GPU tests must not be skipped: {report.longrepr}"
    return report


@pytest.fixture(autouse=True)
def no_upload_races():
    """Fail a test that overwrites pinned memory while an asynchronous upload reads it."""
    if not device.is_installed():
        yield
        return
    before = device.counts()["races"]
    yield
    torch.cuda.synchronize()
    assert device.counts()["races"] == before, "host memory was written during an asynchronous upload"
