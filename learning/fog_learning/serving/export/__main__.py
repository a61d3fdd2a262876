"""Export the result of a job in float32, or check an ONNX file, within limits of memory and time.

Exit code 0: the files are in FOLDER, named by digest, and the Export is printed as JSON. Otherwise one sentence
is printed.
2: the file cannot be served. 3: this machine lacks a package or cannot read or write.
4: a node has to export this module.
"""

# The docstring above is the text of --help. The coordinator runs this program on files that it does not trust, before
# it serves them. A result is a job's trained weights, and its card describes the model and its inputs. An Export
# describes the ONNX files of a model. The "trial" in the messages is a test run of the model on random inputs. Exit
# code 4 means that the model comes from user code, such as a custom torch module, which only a node may run.

from __future__ import annotations

import argparse
import contextlib
import mmap
import os
import resource
import signal
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import msgspec

from fog_common.errors import ConfigError, FogError, Refused
from fog_common.files.folder import FolderFileStore
from fog_common.system.die_with_parent import die_with_parent
from fog_common.system.heap import returning_freed_memory
from fog_common.system.memory import available_bytes
from fog_common.wire import tensors
from fog_common.wire.api.files import MAX_ONNX_BYTES
from fog_common.wire.api.jobs import MODEL_CARD_KEY, ModelCard
from fog_common.wire.serving.deployment import Export
from fog_common.wire.text import printable
from fog_learning.job.pretrained import Pretrained, frozen_base_of, pretrained_of
from fog_learning.models import needs_torch_to_export
from fog_learning.serving.export import OUT_OF_MEMORY_MARKERS

EXIT_ENVIRONMENT_ERROR: Final = 3
WALL_S_PER_CPU_S: Final = 10
"""The wall-clock seconds allowed for each second of the CPU limit."""
INTERPRETER_MB, TORCH_MB, FILE_COPIES = 60, 450, 2.3
"""The least that the work takes. It holds the file and one session, and the pages of libraries do not count."""


def main() -> int:
    """Run the export in a child process, so that a crash or an exceeded limit still ends with an error message."""
    parser = argparse.ArgumentParser(prog="python -m fog_learning.serving.export", description=__doc__)
    parser.add_argument("source", type=Path, metavar="SOURCE")
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--card", type=Path, help="JSON file with the card, for a result without one")
    parser.add_argument("--card-out", type=Path, help="file for the card that SOURCE has inside, as JSON")
    parser.add_argument(
        "--claimed",
        type=Path,
        help="JSON file with an Export that a node has made of SOURCE: check its files in FOLDER, and add its blocks",
    )
    parser.add_argument(
        "--cpu-s",
        type=int,
        help="default: 20 (torch: 320), and 1 for each 2 MB of SOURCE, or 10 for each MB of a claimed file or a base",
    )
    parser.add_argument("--memory-mb", type=int, help="default: 1024 (torch: 4096), and 12 times that size")
    options = parser.parse_args()
    size_mb = options.source.stat().st_size >> 20 if options.source.is_file() else 0
    if size_mb >= MAX_ONNX_BYTES >> 20:
        return _report_error(
            f"the model has {size_mb} MiB, and an ONNX model can have {MAX_ONNX_BYTES >> 20} MiB; "
            "use it in Python with foglearn.load"
        )
    model = _model_section(options.source, options.card)
    # Without --card a result is being pushed, and one that needs torch is then only read.
    is_exported = bool(options.card and not options.claimed)
    network = None
    with contextlib.suppress(FogError):  # the child says what is wrong with the card
        network = pretrained_of(model) if is_exported and needs_torch_to_export(model) else None
    if network and (lack := _lack_for_network(network, options.folder)):
        return _report_error(lack, EXIT_ENVIRONMENT_ERROR)
    base_mb = _base_mb(network, model, options.folder)
    needed_mb = TORCH_MB + size_mb if network else INTERPRETER_MB
    size_mb = max(size_mb, _claimed_mb(options.claimed, options.folder), base_mb)
    needed_mb += round(size_mb * (FILE_COPIES if options.card or base_mb or not model else 1))
    if needed_mb > (free_mb := available_bytes() // 10**6):
        shortage = f"takes about {needed_mb} MB of memory, and {free_mb} MB are free; stop other programs, or add swap"
        return _report_error(f"the {'export' if is_exported else 'check'} {shortage}", EXIT_ENVIRONMENT_ERROR)
    default_cpu_s = (320 if network else 20) + (10 * size_mb if options.claimed or base_mb else size_mb // 2)
    cpu_s = options.cpu_s or default_cpu_s
    memory_mb = options.memory_mb or (4096 if network else 1024) + 12 * size_mb
    parent_pid = os.getpid()
    child_pid = os.fork()
    if child_pid == 0:
        die_with_parent(parent_pid)
        _set_resource_limits(cpu_s, memory_mb)
        with returning_freed_memory():
            os._exit(_export(options, network, memory_mb))
    _, wait_status = os.waitpid(child_pid, 0)
    code = os.waitstatus_to_exitcode(wait_status)
    if code in (0, 2, 3, 4):  # the child has printed its result or its error
        return code
    if code == -signal.SIGXCPU:
        return _report_error(f"the model's trial takes more than {cpu_s} s of CPU")
    if code in (-signal.SIGALRM, -signal.SIGTERM, -signal.SIGKILL):
        return _report_error(
            f"the model's trial was stopped; this machine is too busy, or lacks {needed_mb} MB or more for it",
            EXIT_ENVIRONMENT_ERROR,
        )
    return _report_error(f"the model's trial has crashed, or needs more than {memory_mb} MB (exit code {code})")


def _claimed_mb(claimed: Path | None, folder: Path) -> int:
    """Return the size in MiB of the export that a node claims to have made, or 0 if it is unknown.

    It may be larger than SOURCE, because it includes pretrained weights that the user's training code kept frozen.
    """
    with contextlib.suppress(OSError, msgspec.MsgspecError):
        if claimed is not None:
            store = FolderFileStore(folder)
            full_model_file = msgspec.json.decode(claimed.read_bytes(), type=Export).whole
            return (store.size(full_model_file.digest) or 0) >> 20
    return 0


def _model_section(source: Path, card_file: Path | None) -> dict[str, Any]:
    """Return the `model` of a result's card. It is empty for any other file."""
    with contextlib.suppress(OSError, ValueError, KeyError, RecursionError, FogError, msgspec.MsgspecError):
        if card_file is not None:
            card_json: bytes | str = card_file.read_bytes()
        else:
            with source.open("rb") as stream:
                content = memoryview(mmap.mmap(stream.fileno(), 0, access=mmap.ACCESS_READ))
            card_json = tensors.metadata(content)[MODEL_CARD_KEY]
        return msgspec.json.decode(card_json, type=ModelCard).model
    return {}


def _base_mb(network: Pretrained | None, model: dict[str, Any], folder: Path) -> int:
    """Return the size in MiB of the pretrained base that goes into the export, or 0."""
    with contextlib.suppress(OSError, ValueError, FogError):
        if (section := network or frozen_base_of(model)) is not None:
            return (FolderFileStore(folder).size(section.pinned.file.digest) or 0) >> 20
    return 0


def _lack_for_network(network: Pretrained, folder: Path) -> str | None:
    if missing := [name for name in ("torch", "transformers", "onnxscript") if not find_spec(name)]:
        return f"the export needs {', '.join(missing)}: pip install 'foglearn[models]'"
    has_base = FolderFileStore(folder).size(network.pinned.file.digest)
    return None if has_base else f"the registry lacks the pretrained base {network.source}"


def _set_resource_limits(cpu_s: int, memory_mb: int) -> None:
    os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")  # each thread's buffers count towards the limit
    for kind, limit in (
        (resource.RLIMIT_CPU, cpu_s),
        (resource.RLIMIT_DATA, memory_mb << 20),
        (resource.RLIMIT_CORE, 0),
    ):
        with contextlib.suppress(ValueError):  # the system's own limit is lower
            _, hard_limit = resource.getrlimit(kind)
            resource.setrlimit(kind, (limit, hard_limit))
    signal.alarm(WALL_S_PER_CPU_S * max(cpu_s, 20))


def _export(options: argparse.Namespace, network: Pretrained | None, memory_mb: int) -> int:
    """Export the source, or verify the export that a node has claimed to have made of it. Return the exit code."""
    folder = options.folder
    try:
        from fog_learning.core.model_card import read_card
        from fog_learning.serving.export.source import export_network, export_source, is_result, verify_node_export

        card = msgspec.json.decode(options.card.read_bytes(), type=ModelCard) if options.card else None
        content, store = options.source.read_bytes(), FolderFileStore(folder)
        if options.claimed:
            node_export = msgspec.json.decode(options.claimed.read_bytes(), type=Export)
            export = verify_node_export(node_export, store, content, card)
        else:
            if options.card_out and card is None and is_result(content):
                options.card_out.write_bytes(msgspec.json.encode(read_card("the file", content)[0]))
            if card and network:
                files = export_network(content, card, network, store.path(network.pinned.file.digest))
            else:
                files = export_source(content, card, store=store)
            files.write(folder)
            export = files.export
    except ImportError as error:
        return _report_error(
            f"the export needs the package {error.name}: pip install 'foglearn[export]'", EXIT_ENVIRONMENT_ERROR
        )
    except OSError as error:
        return _report_error(
            f"the export cannot use {error.filename or folder}: {error.strerror}", EXIT_ENVIRONMENT_ERROR
        )
    except Exception as error:  # the parsers of a hostile file may raise any exception
        if isinstance(error, MemoryError) or any(marker in str(error) for marker in OUT_OF_MEMORY_MARKERS):
            return _report_error(f"the model's trial needs more than {memory_mb} MB")
        if isinstance(error, FogError):
            return _report_error(str(error), Refused.exit_code if isinstance(error, Refused) else ConfigError.exit_code)
        return _report_error(f"the file cannot be read as a model: {type(error).__name__}: {error}")
    sys.stdout.buffer.write(msgspec.json.encode(export) + b"\n")
    sys.stdout.flush()
    return 0


def _report_error(message: str, code: int = ConfigError.exit_code) -> int:
    print(printable(" ".join(message.split())[:500]), flush=True)  # noqa: T201
    return code


if __name__ == "__main__":
    sys.exit(main())
