"""Packs and unpacks the archive in which a user's project (the code that a job runs) is shipped to the nodes.

It is a zip file without compression, dates or permissions, so that the same files always give the same digest.
"""

from __future__ import annotations

import io
import shutil
import zipfile
from collections.abc import Mapping
from pathlib import Path

from fog_common.errors import Refused
from fog_common.files.store import stored_file
from fog_common.wire.files.projects import MAX_NAME_BYTES, MAX_PROJECT_BYTES, MAX_PROJECT_FILES, ShippedProject


def is_safe_name(name: str) -> bool:
    """Whether a path is allowed in an archive. It must be short and printable, and stay inside the folder."""
    stays_inside = {"", ".", ".."}.isdisjoint(name.split("/")) and "\\" not in name
    return stays_inside and name.isprintable() and len(name.encode()) <= MAX_NAME_BYTES


def pack(files: Mapping[str, bytes]) -> bytes:
    """Make the archive of these files, given by their paths inside the project."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name in sorted(files):
            member = zipfile.ZipInfo(name)
            member.create_system = 3  # Unix, wherever it is packed
            member.external_attr = 0o100644 << 16  # a regular file with the mode rw-r--r--
            archive.writestr(member, files[name])
    return buffer.getvalue()


def unpack(project: ShippedProject, archive: Path, folder: Path) -> None:
    """Write a project's files into a folder.

    The archive is read only once, so the bytes that are written are the ones that were verified.

    Args:
        project: Names the archive's digest. The caller decides whether its code may run.
        folder: The destination. It is replaced, with everything in it.

    Raises:
        Refused: The archive is missing, altered or malformed, or the folder cannot be written.
    """
    try:
        with archive.open("rb") as stream:
            content = stream.read(project.file.size_bytes + 1)  # the extra byte reveals a file that is too long
        if stored_file(content) != project.file:  # compares digest and size
            raise ValueError(f"{archive} is altered or another file")
        files = _read_members(content)
        if folder.exists():
            shutil.rmtree(folder)
        folder.mkdir(parents=True, mode=0o700)
        for name, data in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(data)
    except (OSError, ValueError, EOFError, RuntimeError, zipfile.BadZipFile) as error:
        raise Refused(f"project {project.title} cannot be unpacked: {error}; submit the job again") from None


def _read_members(content: bytes) -> dict[str, bytes]:
    with zipfile.ZipFile(io.BytesIO(content)) as archive:
        members = archive.infolist()
        if (
            len(members) > MAX_PROJECT_FILES
            or sum(max(member.file_size, member.compress_size) for member in members) > MAX_PROJECT_BYTES
        ):
            raise ValueError(f"it has more than {MAX_PROJECT_FILES} files or {MAX_PROJECT_BYTES} B")
        files: dict[str, bytes] = {}
        for member in members:
            if (
                not is_safe_name(member.filename)
                or member.filename in files
                or member.compress_type != zipfile.ZIP_STORED
            ):
                raise ValueError(f"its file {member.filename[:80]!r} is outside the folder, compressed, or there twice")
            files[member.filename] = archive.read(member)
        return files
