"""How the notes on a node's data name its recordings."""

from __future__ import annotations

from types import SimpleNamespace

from fog_agent.worker.hosting import notes_of
from fog_common.disclosure import WITHHELD_TEXT, Problem


def test_a_note_names_a_recording_without_the_state_folder_and_other_files_in_full():
    file = "/var/lib/agent/recordings/pump/data/1.csv"
    notes = (f"{file}: 93 windows", Problem(f"{file}: stuck at 7", unsealed=f"{file}: stuck"), "/data/a.csv: 5 rows")
    setup = SimpleNamespace(backend="torch", state_dir="/var/lib/agent")
    plain, declared, other = notes_of(SimpleNamespace(notes={0: notes}), setup, None)
    assert plain == "recordings/pump/data/1.csv: 93 windows" and not isinstance(plain, Problem)
    assert declared == "recordings/pump/data/1.csv: stuck at 7"
    assert (declared.unsealed, declared.public) == ("recordings/pump/data/1.csv: stuck", WITHHELD_TEXT)
    assert other == "/data/a.csv: 5 rows"
