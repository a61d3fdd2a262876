"""Text comes back as it was saved, also if it is too short to show a language."""

import pytest

from fog_common.system.text_encoding import decode_text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
@pytest.mark.parametrize(
    "text", ["a,b\n1,2\n", "t;°C\n1;20,5\n", "Größe µm\n3\n", "m³/h|€\n-1|-2\n", "time,°C\n1,2\n" + "\0" * 400]
)
def test_a_short_text_is_decoded_in_each_usual_encoding(text: str, encoding: str):
    assert decode_text(text.encode(encoding)) == text
