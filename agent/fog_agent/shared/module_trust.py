"""The configuration section `policy.modules`, which decides what shipped code may run on a node.

Shipped code is user code that reaches the node through the coordinator, as a module (one Python file that builds a
model) or as a project (an archive with an entry point). The node's owner allows it by its digest, or by the public key
that has signed it.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from fog_common.crypto.code_signing import has_valid_signature
from fog_common.wire.files.modules import PUBLIC_KEY_PATTERN, ShippedModule
from fog_common.wire.files.projects import ShippedProject
from fog_common.wire.types import StrictStruct

PublicKeyLine = Annotated[
    str,
    Meta(
        pattern=rf"^{PUBLIC_KEY_PATTERN}( .*)?\Z",
        description="a line 'ssh-ed25519 AAAA…', as `fogctl model key` prints it",
    ),
]
FileDigest = Annotated[
    str, Meta(pattern=r"^[0-9a-f]{64}\Z", description="all 64 hex digits of a digest, as `fogctl model show` prints it")
]
CONFIG_HINT: Final = "policy.modules in its agent's configuration"


class ModuleTrust(StrictStruct):
    """The signers and digests that the node's owner trusts. Nothing is trusted by default."""

    keys: tuple[PublicKeyLine, ...] = ()
    """Trusted public keys as `fogctl model key` prints them, each with an optional comment. Any project or module that
    one of them has signed may run.
    """
    digests: tuple[FileDigest, ...] = ()
    """The digests of single projects and modules that may run, whether or not they are signed."""

    def refusal(self, module: ShippedModule, verify: bool = True) -> str | None:
        """Return why the module may not run, or None if it may.

        With `verify`, the signature is checked too, which imports cryptography and raises ConfigError if that is
        missing. The node's daemon leaves this check to the worker process that runs the code. The signature covers the
        module's file, its name and its factory, the callable in it that builds the model.
        """
        if module.file.digest in self.digests:
            return None
        if not module.key:
            return f"module {module.title} is unsigned, and this node does not trust its digest ({CONFIG_HINT})"
        if not any(line.startswith(module.key) for line in self.keys):
            return (
                f"module {module.title} is signed by a key that this node does not trust, {module.key} ({CONFIG_HINT})"
            )
        if verify and not has_valid_signature(module):
            return (
                f"module {module.title} does not match its signature: "
                "file, name or factory were altered after signing; push it again"
            )
        return None

    def project_refusal(self, project: ShippedProject, verify: bool = True) -> str | None:
        """Return why the project may not run, or None if it may. `verify` means the same as in `refusal`."""
        if project.digest in self.digests:
            return None
        if not project.key:
            return (
                f"project {project.title} is unsigned; "
                f"submit it signed, or add {project.digest} to the node's digests ({CONFIG_HINT})"
            )
        if not any(line.startswith(project.key) for line in self.keys):
            return (
                f"project {project.title} is signed by a key that this node does not trust; "
                f"add {project.key} to its keys ({CONFIG_HINT})"
            )
        if verify and not has_valid_signature(project):
            return (
                f"project {project.title} does not match its signature: "
                "code or entry point were altered after signing; submit it again"
            )
        return None
