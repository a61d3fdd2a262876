"""Energy: the model, and the meter that joins it with readers."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fog_common.energy.battery import Battery
from fog_common.energy.hardware import LTE, Radio
from fog_common.energy.meter import EnergyMeter
from fog_common.energy.model import EnergyConfig, carbon_g
from fog_common.energy.radio_tail import RadioTail
from fog_common.telemetry.metrics import ENERGY_USES, joules_counter
from support.boards import battery_tree

# -- the model -------------------------------------------------------------------------------


def uses_of(config: EnergyConfig, *totals) -> list[float]:
    """Modelled joules of ten seconds, in the order of USES."""
    meter = EnergyMeter(config, readers=[])
    meter.sample(0.0, 0.0)
    meter.sample(10.0, *totals)
    return [meter.joules_by_use.get(joules_counter("modelled", use), 0.0) for use in ENERGY_USES]


def test_the_model_is_idle_plus_cores_plus_the_states_of_the_radio():
    radio = Radio(
        send_j=1e-6, connected_w=2.0, tail_w=0.5, tail_s=4.0, promotion_j=0.25, send_bytes_s=1e6, receive_bytes_s=4e6
    )
    assert uses_of(EnergyConfig(idle_w=2.0, core_w=1.5, link=radio), 4.0, 1e6, 2e6) == pytest.approx(
        [20.0, 6.0, 1.0 + 2.0, 1.0, 2.25]
    )


def test_the_work_of_the_agent_itself_counts_as_idle():
    assert uses_of(EnergyConfig(idle_w=2.0, core_w=1.5), 0.0, 0.0, 0.0, (2.0, 1e8, 0.0)) == pytest.approx(
        [20.0 + 3.0 + 1.0, 0, 0, 0, 0]
    )


def test_without_an_idle_power_nothing_is_modelled():
    assert not any(uses_of(EnergyConfig(idle_w=None), 4.0))


def test_a_single_packet_over_lte_costs_what_was_published():
    tail = RadioTail(LTE)
    tail.record_transfer(5.0, 5.0)
    assert tail.joules(100.0) == pytest.approx(12.76, abs=0.005)


@given(st.lists(st.tuples(st.integers(0, 60), st.integers(1, 5)), max_size=10))
def test_the_tail_equals_a_radio_that_is_followed_second_by_second(transfers):
    tail = RadioTail(Radio(tail_w=1.0, tail_s=3.0, promotion_j=100.0))
    for start, length in sorted(transfers):
        tail.record_transfer(start, start + length)
    busy = {start + second for start, length in transfers for second in range(length)}
    awake = {second + later for second in busy for later in range(4)}
    assert tail.joules(100.0) == len(awake - busy) + 100 * sum(second - 1 not in awake for second in busy)


def test_carbon_is_derived_from_joules_and_absent_without_a_factor():
    assert carbon_g(3.6e6, 400.0) == pytest.approx(400.0)
    assert carbon_g(3.6e6, None) is None


# -- the meter -------------------------------------------------------------------------------


class ScriptedReader:
    """A reader that says what it is told to."""

    def __init__(self, name: str, totals: list[float | None], source: str = "measured", covers: str = "node") -> None:
        self.name, self.source, self.covers, self.period_s, self.interval_open = name, source, covers, 1.0, False
        self._totals, self.failure_reason = iter(totals), "it is told to fail"

    def read_joules(self, now: float) -> float | None:
        return next(self._totals)


MODEL = EnergyConfig(reader="model", idle_w=2.0, core_w=1.0)


def test_before_the_first_interval_nothing_is_known(tmp_path):
    meter = EnergyMeter(MODEL, tmp_path)
    assert meter.sample(0.0, 0.0) == {} and meter.watts is None


def test_a_node_without_sensors_reports_modelled_energy(tmp_path):
    meter = EnergyMeter(MODEL, tmp_path)
    meter.sample(0.0, cpu_seconds=100.0)
    assert meter.sample(10.0, cpu_seconds=105.0) == {"modelled": pytest.approx(25.0)}
    assert meter.source == "modelled" and meter.watts == pytest.approx(2.5)


def test_unknown_energy_is_absent_instead_of_zero(tmp_path):
    meter = EnergyMeter(EnergyConfig(reader="none"), tmp_path)
    meter.sample(0.0, 0.0)
    assert meter.sample(10.0, 5.0) == {} and meter.watts is None and meter.source == ""


def test_a_measured_interval_is_not_modelled_as_well():
    meter = EnergyMeter(MODEL, readers=[ScriptedReader("ina3221", [0.0, 40.0, 70.0])])
    meter.sample(0.0, 0.0)
    meter.sample(10.0, 0.0)
    assert meter.sample(20.0, 0.0) == {"measured": 70.0}


def test_an_interval_that_the_sensor_missed_is_modelled():
    meter = EnergyMeter(MODEL, readers=[ScriptedReader("ina3221", [0.0, 40.0, None, 90.0, 100.0])])
    for now in (0.0, 10.0, 20.0, 30.0):
        meter.sample(now, 0.0)
    assert meter.sample(40.0, 0.0) == {"measured": 50.0, "modelled": pytest.approx(40.0)}


def test_graphics_cards_alone_are_added_to_the_model_of_the_board():
    meter = EnergyMeter(MODEL, readers=[ScriptedReader("nvml", [0.0, 500.0], covers="cards")])
    meter.sample(0.0, 0.0)
    assert meter.sample(10.0, 0.0) == {"measured": 500.0, "modelled": pytest.approx(20.0)}


@pytest.mark.parametrize(
    ("measured", "divided"), [(92.0, [20.0, 48.0, 24.0, 0.0, 0.0]), (15.0, [15.0, 0.0, 0.0, 0.0, 0.0])]
)
def test_measured_joules_above_idle_are_divided_in_the_models_proportions(measured, divided):
    config = EnergyConfig(reader="model", idle_w=2.0, core_w=1.0, link=Radio(send_j=1e-6))
    meter = EnergyMeter(config, readers=[ScriptedReader("ina3221", [0.0, measured])])
    meter.sample(0.0, 0.0)
    meter.sample(10.0, cpu_seconds=2.0, sent_bytes=1e6)
    uses = [
        meter.joules_by_use.get(joules_counter("measured", use), 0.0) for use in ENERGY_USES
    ]  # the model says 20 + 2 + 1 + 0
    assert uses == pytest.approx(divided)


def test_gpu_energy_counts_as_compute():
    meter = EnergyMeter(MODEL, readers=[ScriptedReader("nvml", [0.0, 500.0], covers="cards")])
    meter.sample(0.0, 0.0)
    meter.sample(10.0, cpu_seconds=5.0)
    assert (
        meter.joules_by_use[joules_counter("measured", "compute")] == 500.0
        and joules_counter("measured", "idle") not in meter.joules_by_use
    )
    assert (
        meter.joules_by_use[joules_counter("modelled", "idle")],
        meter.joules_by_use[joules_counter("modelled", "compute")],
    ) == pytest.approx((20.0, 5.0))


def test_without_a_model_measured_joules_are_not_divided():
    meter = EnergyMeter(EnergyConfig(idle_w=None), readers=[ScriptedReader("ina3221", [0.0, 50.0])])
    meter.sample(0.0, 0.0)
    assert meter.sample(10.0, 5.0) == {"measured": 50.0} and meter.joules_by_use == {
        joules_counter("measured", "unknown"): 50.0
    }


def test_a_battery_gauge_that_stands_still_holds_the_interval_open(tmp_path):
    battery = Battery.detect(EnergyConfig(), battery_tree(tmp_path, "Discharging", energy_now="50000000"))
    meter = EnergyMeter(EnergyConfig(idle_w=2.0, core_w=0.0), readers=[battery])
    meter.sample(0.0, 0.0)
    assert meter.sample(30.0, 0.0) == {} and meter.watts is None  # neither 0 J nor the model's 60 J
    battery_tree(tmp_path, "Discharging", energy_now="49900000")
    assert meter.sample(60.0, 0.0) == {"measured": pytest.approx(360.0)} and meter.watts == pytest.approx(6.0)
    for now in range(90, 90 + 630, 30):  # it is stuck: that is unknown, and the model's, once for the whole time
        found = meter.sample(float(now), 0.0)
    assert found["modelled"] == pytest.approx(2.0 * (690.0 - 60.0))


def test_counters_that_restart_are_not_subtracted(tmp_path):
    meter = EnergyMeter(MODEL, tmp_path)
    meter.sample(0.0, cpu_seconds=100.0)
    assert meter.sample(10.0, cpu_seconds=3.0) == {"modelled": pytest.approx(23.0)}


@given(
    totals=st.lists(st.one_of(st.none(), st.floats(0, 1e6)), min_size=2, max_size=15),
    cpu=st.lists(st.floats(0, 1e5), min_size=15, max_size=15),
)
def test_joules_only_grow(totals, cpu):
    meter, before = EnergyMeter(MODEL, readers=[ScriptedReader("rapl", totals)]), {}
    for step, seconds in zip(range(len(totals)), cpu, strict=False):
        after = meter.sample(float(step), seconds)
        assert all(after[source] >= joules for source, joules in before.items())
        before = after
