"""Find the files of a checkpoint in a folder or on the Hugging Face Hub. Pickles and code are neither downloaded nor opened."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import yaml
from msgspec import UNSET, UnsetType

from fog_common.buffers import MOST_BYTES
from fog_common.errors import ConfigError, FogError
from fog_common.wire.api.models import MAX_PROVENANCE_LENGTH, Provenance

WEIGHTS: Final = "model.safetensors"
INDEX: Final = f"{WEIGHTS}.index.json"
PICKLES: Final = ("pytorch_model.bin", "pytorch_model.bin.index.json")
_NAME: Final = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*(@[\w./-]+)?", re.ASCII)
_FRONT_MATTER: Final = re.compile(r"\s*---[ \t]*\n(.*?)\n---", re.DOTALL)


class Checkpoint:
    """source: a folder, or NAME[@REVISION] on the hub, whose files are downloaded when they are asked for. note: is told of a large download.

    All methods raise ConfigError, or FogError if the hub does not answer.
    """

    def __init__(self, source: str, note: Callable[[str], None] = lambda text: None) -> None:
        self._source, self._note, self._exists = source, note, False
        self._repository, _, self._revision = ("", "", "") if Path(source).is_dir() else source.partition("@")
        if self._repository and not _NAME.fullmatch(source):
            raise ConfigError(f"{source} is neither a folder nor a name on the hub, such as facebook/dinov2-small")
        if (config := self.file("config.json")) is None:
            raise ConfigError(f"{source} has no config.json; give a model of the library transformers, as its save_pretrained writes it")
        self.folder, self.config = config.parent, _json(config)
        self._revision, self._exists = self.folder.name, True  # the commit, so that all files are of one

    def file(self, name: str) -> Path | None:
        """Return None if the checkpoint has no such file."""
        if not self._repository:
            return file if (file := Path(self._source, name)).is_file() else None
        import huggingface_hub as hub

        cached = hub.try_to_load_from_cache(self._repository, name, revision=self._revision or None)
        if cached is not None:  # the cache also remembers that a file does not exist
            return Path(cached) if isinstance(cached, str) else None
        if (size := self._size(name)) is not None and name.endswith(".safetensors"):
            self._check_size(size)
            self._note(f"downloading {self._source} ({size / 1e6:.0f} MB)")
        found = self._ask(lambda: hub.hf_hub_download(self._repository, name, revision=self._revision or None))
        return None if found is None else Path(found)

    def weights(self) -> list[Path]:
        """Return the one file of weights, or its shards."""
        names = [WEIGHTS]
        if self.file(WEIGHTS) is None:
            if (index := self.file(INDEX)) is None:
                raise self._no_weights()
            names = sorted(set(map(str, _json(index).get("weight_map", {}).values())))
        files: list[Path] = []
        for name in names:
            if "/" in name or not name.endswith(".safetensors") or (file := self.file(name)) is None:
                raise ConfigError(f"{self._source} has no safetensors file {name[:80]!r}, which {INDEX} names; save the model again")
            files.append(file)
            self._check_size(sum(each.stat().st_size for each in files))
        return files

    def provenance(self) -> Provenance | UnsetType:
        """Return the commit on the hub, and the licence that the model card names. UNSET for a folder whose card names none."""
        try:
            card = _card_metadata(self.file("README.md"))
        except FogError:  # the weights may be cached while the hub is out of reach
            card = {}
        found = Provenance(
            repository=self._repository,
            commit=self._revision if self._repository else "",
            licence=_card_text(card.get("license_name") or card.get("license")),
            licence_link=_card_text(card.get("license_link")),
        )
        return UNSET if found == Provenance() else found

    def _no_weights(self) -> ConfigError:
        if any(self._size(name) is not None if self._repository else self.file(name) for name in PICKLES):
            return ConfigError(
                f"{self._source} has its weights only as a pickle ({PICKLES[0]}), which can run code when it is opened; choose a model with "
                f"{WEIGHTS}, or, if you trust this one, load it with transformers and give the folder that save_pretrained writes"
            )
        return ConfigError(f"{self._source} has no {WEIGHTS}; choose a model with weights in that format")

    def _check_size(self, size: int) -> None:
        if size > MOST_BYTES:
            raise ConfigError(f"the weights of {self._source} are beyond the limit of {MOST_BYTES >> 30} GiB; choose a smaller model")

    def _size(self, name: str) -> int | None:
        """Ask the hub once, where a download would try again and again. None without such a file."""
        import huggingface_hub as hub

        found = self._ask(lambda: hub.get_hf_file_metadata(hub.hf_hub_url(self._repository, name, revision=self._revision or None), timeout=30))
        return None if found is None else found.size or 0

    def _ask(self, request: Callable[[], Any]) -> Any:
        from huggingface_hub import constants, errors

        try:
            return request()
        except errors.RemoteEntryNotFoundError:
            return None
        except errors.GatedRepoError:
            raise ConfigError(f"{self._source} is gated; accept its terms on the hub, and set HF_TOKEN to your token") from None
        except Exception as error:  # also those of the hub's HTTP client
            if isinstance(error, errors.HFValidationError) or getattr(getattr(error, "response", None), "status_code", 0) in (401, 403, 404):
                if self._exists:  # a mirror may not say that only the file is missing
                    return None
                raise ConfigError(
                    f"the hub has no model {self._source}, and there is no such folder; check the spelling, or set HF_TOKEN if it is private"
                ) from None
            if isinstance(error, OSError) and error.strerror:
                raise FogError(f"{self._source} cannot be stored in {constants.HF_HUB_CACHE}: {error.strerror}") from None
            raise FogError(
                f"{self._source} cannot be downloaded, because the hub at {constants.ENDPOINT} cannot be reached ({type(error).__name__}); "
                "try again, or download it elsewhere and give its folder"
            ) from None


def _card_metadata(file: Path | None) -> dict[str, Any]:
    """Read the YAML between the two lines `---` that begin a model card. A card without readable metadata gives {}."""
    if file is None:
        return {}
    try:
        found = _FRONT_MATTER.match(file.read_text(encoding="utf-8-sig", errors="replace"))
        metadata = yaml.load(found[1], yaml.BaseLoader) if found else None  # this loader gives every scalar as text
    except (OSError, yaml.YAMLError, RecursionError):
        return {}
    return metadata if isinstance(metadata, dict) else {}


def _card_text(value: Any) -> str:
    """A model card's text, or its list of texts, as one line."""
    texts = [each for each in (value if isinstance(value, list) else [value]) if isinstance(each, str)]
    return " ".join(", ".join(texts).split())[:MAX_PROVENANCE_LENGTH]


def _json(file: Path) -> dict[str, Any]:
    try:
        return {**json.loads(file.read_bytes())}
    except (OSError, ValueError, TypeError, RecursionError) as error:
        raise ConfigError(f"{file} cannot be read as a JSON object: {error}") from None
