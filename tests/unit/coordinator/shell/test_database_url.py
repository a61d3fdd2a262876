"""What the driver is given for a `journal` URL, and what an error shows of it. Nothing connects."""

import traceback

import pytest

from fog_common.errors import ConfigError
from fog_coordinator.shell.database import create_engine, unusable_journal_error
from fog_coordinator.shell.lease import Lease


def driver_arguments(url):
    engine = create_engine(url)
    return engine.dialect.create_connect_args(engine.url)[1]


@pytest.mark.parametrize(
    ("rest", "host", "port", "session"),
    [
        ("a:5432,b:5433/fog", "a,b", "5432,5433", "read-write"),
        ("a:5432, b:5433/fog?sslmode=require", "a,b", "5432,5433", "read-write"),
        ("a:5433,b/fog", "a,b", "5433,", "read-write"),
        ("a,b:5433/fog", "a,b", "5433", "read-write"),
        ("a,b/fog", "a,b", "", "read-write"),
        ("a,b/fog?port=5433", "a,b", "5433", "read-write"),
        ("[::1]:5432,[::2]:5433/fog", "::1,::2", "5432,5433", "read-write"),
        ("a:1,b:2/fog?target_session_attrs=primary", "a,b", "1,2", "primary"),
        ("/fog?host=a:1&host=b:2", "a,b", "1,2", "read-write"),
        ("/fog?host=/run/postgresql&sslrootcert=/etc/a@b.pem", "/run/postgresql", "", None),
        ("a:5432/fog", "a", "5432", None),
    ],
)
def test_among_several_servers_the_writable_one_is_chosen(rest, host, port, session):
    found = driver_arguments(f"postgresql://fog:a%40b,c:d/e@{rest}")
    assert (found["host"], str(found.get("port", "")), found.get("target_session_attrs")) == (host, port, session)
    assert (found["user"], found["password"], found["dbname"]) == ("fog", "a@b,c:d/e", "fog")


def test_the_name_of_a_database_may_hold_an_at_sign():
    found = driver_arguments("postgresql://fog:s3cret@db/fog@hall-2?sslmode=require")
    assert found["sslmode"] == "require"
    assert (found["password"], found["host"], found["dbname"]) == ("s3cret", "db", "fog@hall-2")


def test_a_part_of_a_password_that_is_taken_for_the_host_is_not_shown():
    url = "postgresql://fog:a@s3cret/b@db/fog"
    error = OSError(f"failed to resolve host {driver_arguments(url)['host']!r}")
    assert "s3cret" in str(error) and "s3cret" not in str(unusable_journal_error(error, url))


def test_a_user_name_may_hold_an_at_sign():
    found = driver_arguments("postgresql://fog@server:s3cret@a:1,b:2/fog")
    assert (found["user"], found["password"], found["host"]) == ("fog@server", "s3cret", "a,b")


@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("postgresql://fog:s3cret/fog", "expected postgresql://USER:PASSWORD@HOST"),
        ("postgresql://fog:s3cret%40db:5432/fog", "expected postgresql://USER:PASSWORD@HOST"),
        ("postgresql:/fog:s3cret@db/fog", "expected postgresql://USER:PASSWORD@HOST"),
        ("postgresql://fog:s3cret@a:5432;b:5432/fog", "several HOST:PORT with commas"),
        ("postgresql://fog:s3cret@a:5432,/fog", "empty entry"),
        ("postgresql://fog:a@b:s3cret\\x@db/fog", "%40"),
        ("postgresql://fog:a@s3cret,b?c@db/fog", "%40"),
    ],
)
def test_a_mistyped_url_is_explained_without_its_password(url, words):
    with pytest.raises(ConfigError, match=words) as caught:
        Lease(url)
    assert "s3cret" not in "".join(traceback.format_exception(caught.value))


@pytest.mark.parametrize(
    ("rest", "mode"),
    [
        *((rest, "verify-full") for rest in ("db/fog", "127.0.0.1:1,db:2/fog", "/fog?host=db")),
        *((rest, None) for rest in ("localhost/fog", "[::1]:5432/fog", "/fog?host=/run/postgresql")),
    ],
)
def test_the_password_leaves_this_machine_only_for_a_verified_server(rest: str, mode: str | None):
    assert driver_arguments(f"postgresql://fog:s3cret@{rest}").get("sslmode") == mode
