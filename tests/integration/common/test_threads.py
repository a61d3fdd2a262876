"""Threads may read the first message of a type at the same time, as the requests of one web page make them do."""

import subprocess
import sys

READ_EACH_ANSWER_IN_FOUR_THREADS = """
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import msgspec

from fog_common.wire.api.requests import ApiRequest

sys.setswitchinterval(1e-6)
together = Barrier(4)

def read(answer):
    together.wait()
    try:
        msgspec.convert({answer.__struct_encode_fields__[-1]: object()}, answer)
    except msgspec.ValidationError:
        return "refused"

with ThreadPoolExecutor(4) as pool:
    print(*{outcome for request in ApiRequest.__subclasses__() for outcome in pool.map(read, [request.reply_type] * 4)})
"""


def test_threads_can_decode_the_first_reply_of_a_type_concurrently():
    """Before 0.23, msgspec lets one thread use a type that another is still preparing, and the process crashes."""
    done = subprocess.run(
        [sys.executable, "-c", READ_EACH_ANSWER_IN_FOUR_THREADS], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout.strip()) == (0, "refused"), done.stderr
