"""A file that is sent to a served model through the web server is refused if it would grow too large."""

import gzip
import io

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import parquet

from support.web import busy_world, web_server

ROWS = 100_001


@pytest.fixture(scope="module")
def api():
    with web_server(busy_world()) as api:
        yield api


def written(write) -> bytes:
    write(stream := io.BytesIO())
    return stream.getvalue()


def table(**columns) -> bytes:
    return written(lambda stream: parquet.write_table(pa.table(columns), stream))


def long_texts(rows: int, chars: int):
    return pa.DictionaryArray.from_arrays(np.zeros(rows, "int32"), ["x" * chars])


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("t.csv.gz", lambda: gzip.compress(b"a,b,c,d\n" + b"1,2,3,4\n" * ROWS), "more than 100,000 rows"),
        ("t.json", lambda: b"[" + b"[1,2,3,4]," * ROWS + b"[1,2,3,4]]", "more than 100,000 rows"),
        ("t.json", lambda: b"[" + b"[]," * 1_100_000 + b"[]]", "values and brackets"),
        ("t.npy", lambda: written(lambda stream: np.save(stream, np.zeros((ROWS, 4), "uint8"))), "100,000 rows"),
        ("t.npz", lambda: written(lambda stream: np.savez(stream, x=np.zeros((ROWS, 4), "uint8"))), "100,000 rows"),
        ("t.parquet", lambda: table(a=np.zeros(ROWS)), "more than 100,000 rows"),
        ("t.parquet", lambda: table(**dict.fromkeys("abcd", long_texts(10_000, 12_000))), "of memory"),
    ],
)
def test_a_file_that_would_grow_too_large_is_refused_with_its_cause(api, name, content, cause):
    status, answer = api.send("POST", f"infer?model=m&name={name}", content())
    assert status == 400
    assert answer["error"]["message"].startswith(name)
    assert cause in answer["error"]["message"]
