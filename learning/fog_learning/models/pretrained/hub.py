"""Find a pretrained checkpoint's files in a folder or on the Hugging Face Hub, for a job that fine-tunes it.

Pickles and code are never fetched or opened.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import yaml
from msgspec import UNSET, UnsetType

from fog_common.buffers import MAX_BLOB_BYTES
from fog_common.errors import ConfigError, FogError
from fog_common.wire.api.models import MAX_PROVENANCE_LENGTH, Provenance

WEIGHTS_FILE: Final = "model.safetensors"
SHARD_INDEX_FILE: Final = f"{WEIGHTS_FILE}.index.json"
PICKLE_FILES: Final = ("pytorch_model.bin", "pytorch_model.bin.index.json")
_HUB_NAME_PATTERN: Final = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*(@[\w./-]+)?", re.ASCII)
_FRONT_MATTER: Final = re.compile(r"\s*---[ \t]*\n(.*?)\n---", re.DOTALL)


class HubCheckpoint:
    """A `transformers` checkpoint, whose files are downloaded on demand if it is on the hub.

    All methods raise `ConfigError` for an unusable checkpoint, and `FogError` if the hub does not answer.

    Args:
        source: A folder, or NAME[@REVISION] on the hub.
        report_progress: Called with a message before weights are downloaded.
    """

    def __init__(self, source: str, report_progress: Callable[[str], None] = lambda text: None) -> None:
        self._source = source
        self._report_progress = report_progress
        self._model_exists = False
        """Whether config.json has been found. From then on, "not found" is about one file, not the whole model."""
        if Path(source).is_dir():
            self._repository = self._revision = ""
        else:
            self._repository, _, self._revision = source.partition("@")
        if self._repository and not _HUB_NAME_PATTERN.fullmatch(source):
            raise ConfigError(f"{source} is neither a folder nor a name on the hub, such as facebook/dinov2-small")
        if (config := self.fetch_file("config.json")) is None:
            raise ConfigError(
                f"{source} has no config.json; give a model of the library transformers, "
                "as its save_pretrained writes it"
            )
        self.folder = config.parent
        self.config = _read_json_object(config)
        # The hub's cache names the folder after the commit. Pin that commit, so that all files match.
        self._revision = self.folder.name
        self._model_exists = True

    def fetch_file(self, name: str) -> Path | None:
        """Return a file's local path, downloading it if necessary, or None if the checkpoint has no such file."""
        if not self._repository:
            file = Path(self._source, name)
            return file if file.is_file() else None
        import huggingface_hub as hub

        cached = hub.try_to_load_from_cache(self._repository, name, revision=self._revision or None)
        if cached is not None:  # a path, or a marker if the cache knows that the file does not exist
            return Path(cached) if isinstance(cached, str) else None
        if (size := self._remote_size(name)) is not None and name.endswith(".safetensors"):
            self._check_size(size)
            self._report_progress(f"downloading {self._source} ({size / 1e6:.0f} MB)")
        downloaded = self._call_hub(
            lambda: hub.hf_hub_download(self._repository, name, revision=self._revision or None)
        )
        return None if downloaded is None else Path(downloaded)

    def weight_files(self) -> list[Path]:
        """Return the one file of weights, or its shards."""
        names = [WEIGHTS_FILE]
        if self.fetch_file(WEIGHTS_FILE) is None:
            if (index := self.fetch_file(SHARD_INDEX_FILE)) is None:
                raise self._no_weights_error()
            names = sorted(set(map(str, _read_json_object(index).get("weight_map", {}).values())))
        files: list[Path] = []
        for name in names:
            is_valid_name = "/" not in name and name.endswith(".safetensors")
            file = self.fetch_file(name) if is_valid_name else None
            if file is None:
                raise ConfigError(
                    f"{self._source} has no safetensors file {name[:80]!r}, which {SHARD_INDEX_FILE} names; "
                    "save the model again"
                )
            files.append(file)
            self._check_size(sum(shard.stat().st_size for shard in files))
        return files

    def provenance(self) -> Provenance | UnsetType:
        """Return the commit on the hub, and the licence that the model card names.

        Return UNSET for a folder whose card names no licence.
        """
        try:
            card = _card_metadata(self.fetch_file("README.md"))
        except FogError:  # the weights may be cached while the hub is out of reach
            card = {}
        provenance = Provenance(
            repository=self._repository,
            commit=self._revision if self._repository else "",
            licence=_card_text(card.get("license_name") or card.get("license")),
            licence_link=_card_text(card.get("license_link")),
        )
        return UNSET if provenance == Provenance() else provenance

    def _no_weights_error(self) -> ConfigError:
        look_up = self._remote_size if self._repository else self.fetch_file
        if any(look_up(name) is not None for name in PICKLE_FILES):
            return ConfigError(
                f"{self._source} has its weights only as a pickle ({PICKLE_FILES[0]}), "
                f"which can run code when it is opened; choose a model with {WEIGHTS_FILE}, or, "
                "if you trust this one, load it with transformers and give the folder that save_pretrained writes"
            )
        return ConfigError(f"{self._source} has no {WEIGHTS_FILE}; choose a model with weights in that format")

    def _check_size(self, size: int) -> None:
        if size > MAX_BLOB_BYTES:
            raise ConfigError(
                f"the weights of {self._source} are beyond the limit of {MAX_BLOB_BYTES >> 30} GiB; "
                "choose a smaller model"
            )

    def _remote_size(self, name: str) -> int | None:
        """Return a file's size on the hub, or None if it is missing. Unlike a download, this does not retry."""
        import huggingface_hub as hub

        metadata = self._call_hub(
            lambda: hub.get_hf_file_metadata(
                hub.hf_hub_url(self._repository, name, revision=self._revision or None), timeout=30
            )
        )
        return None if metadata is None else (metadata.size or 0)

    def _call_hub(self, request: Callable[[], Any]) -> Any:
        """Make a request to the hub, and translate its errors. Return None if the file does not exist."""
        from huggingface_hub import constants, errors

        try:
            return request()
        except errors.RemoteEntryNotFoundError:
            return None
        except errors.GatedRepoError:
            raise ConfigError(
                f"{self._source} is gated; accept its terms on the hub, and set HF_TOKEN to your token"
            ) from None
        except Exception as error:  # the hub's HTTP client has exception types of its own
            status = getattr(getattr(error, "response", None), "status_code", 0)
            if isinstance(error, errors.HFValidationError) or status in (401, 403, 404):
                if self._model_exists:  # a mirror may not say that only the file is missing
                    return None
                raise ConfigError(
                    f"the hub has no model {self._source}, and there is no such folder; "
                    "check the spelling, or set HF_TOKEN if it is private"
                ) from None
            if isinstance(error, OSError) and error.strerror:
                raise FogError(
                    f"{self._source} cannot be stored in {constants.HF_HUB_CACHE}: {error.strerror}"
                ) from None
            raise FogError(
                f"{self._source} cannot be downloaded, because the hub at {constants.ENDPOINT} cannot be reached "
                f"({type(error).__name__}); try again, or download it elsewhere and give its folder"
            ) from None


def _card_metadata(file: Path | None) -> dict[str, Any]:
    """Read the YAML between the two lines `---` that begin a model card. A card without readable metadata gives {}."""
    if file is None:
        return {}
    try:
        front_matter = _FRONT_MATTER.match(file.read_text(encoding="utf-8-sig", errors="replace"))
        metadata = yaml.load(front_matter[1], yaml.BaseLoader) if front_matter else None
    except (OSError, yaml.YAMLError, RecursionError):
        return {}
    return metadata if isinstance(metadata, dict) else {}


def _card_text(value: Any) -> str:
    """Format a model card's string, or list of strings, as one line."""
    items = value if isinstance(value, list) else [value]
    texts = [item for item in items if isinstance(item, str)]
    return " ".join(", ".join(texts).split())[:MAX_PROVENANCE_LENGTH]


def _read_json_object(file: Path) -> dict[str, Any]:
    try:
        return {**json.loads(file.read_bytes())}  # `**` raises TypeError for any other JSON value
    except (OSError, ValueError, TypeError, RecursionError) as error:
        raise ConfigError(f"{file} cannot be read as a JSON object: {error}") from None
