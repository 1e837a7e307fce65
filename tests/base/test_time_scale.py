"""Timers have their real length unless tests set a scale."""

import pytest

from aip.base.time_scale import VARIABLE, scaled


@pytest.mark.parametrize(("text", "seconds"), [("", 10), ("1", 10), ("0.5", 5), (".1", 1)])
def test_a_timer_is_scaled(text: str, seconds: float, monkeypatch) -> None:
    monkeypatch.setenv(VARIABLE, text)
    assert scaled(10) == seconds


@pytest.mark.parametrize("text", ["0", "0.01", "2", "-1", "nan", "half", "0,5"])
def test_a_scale_out_of_range_is_refused(text: str, monkeypatch) -> None:
    monkeypatch.setenv(VARIABLE, text)
    with pytest.raises(ValueError, match=r"AIP_TIME_SCALE must be a number from 0\.1 to 1"):
        scaled(10)
