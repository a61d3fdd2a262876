"""The limit in bytes of a node's cache of features."""

from fog_learning.training.backends.feature_cache import FeatureCache

VALUE_BYTES = 20_000
MAX_BYTES = 12 * VALUE_BYTES


def hits_in_one_pass(cache, job, count=30):
    """Read a job's examples in order and store those that are missing, as a round does."""
    hits = 0
    for key in (f"{job}{index}".encode() for index in range(count)):
        value = key.ljust(VALUE_BYTES)
        if cache.get([key]) == {key: value}:
            hits += 1
        else:
            cache.put({key: value})
    return hits


def test_a_data_set_larger_than_the_cache_keeps_its_hits_in_every_round(tmp_path):
    cache = FeatureCache(tmp_path / "cache", MAX_BYTES)
    first, second, third = (hits_in_one_pass(cache, "a") for _ in range(3))
    assert first == 0 and 9 <= second == third <= 12
    assert (tmp_path / "cache").stat().st_size <= MAX_BYTES + 2 * VALUE_BYTES


def test_a_later_job_takes_the_place_of_an_earlier_one(tmp_path):
    hits_in_one_pass(FeatureCache(tmp_path / "cache", MAX_BYTES), "a")
    later = FeatureCache(tmp_path / "cache", MAX_BYTES)
    hits_in_one_pass(later, "b")
    assert hits_in_one_pass(later, "b") >= 9
    assert later.get([b"a0"]) == {}


def test_a_damaged_file_is_replaced_without_an_error(tmp_path):
    (tmp_path / "cache").write_bytes(b"not a database" * 100)
    cache = FeatureCache(tmp_path / "cache")
    assert [hits_in_one_pass(cache, "a", 2) for _ in range(2)] == [0, 2]
