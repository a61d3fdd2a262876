"""The coordinator's side of enrolling nodes: one-time keys, the certificates issued for them, and renewal (ADR 36).

An operator asks for an enrolment token for each new node, and chooses its tier and its site. `fogctl` prints the token
as a command line to run on the node, which the messages below call the node's "line". The API and the journal call a
token a "ticket". A *sealed* job encrypts its messages end to end, using these certificates. This module does no I/O: it
queues journal rows and messages as *effects*, which its caller performs in order.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec
from msgspec import Struct, field
from msgspec.structs import replace

from fog_common.errors import ConfigError, Refused, WireError
from fog_common.identity.enrolment_token import SECRET_BYTES, OneTimeKey
from fog_common.identity.interfaces import CertificateHolder, IdentityKeys, Issuer
from fog_common.ids import CLOUD_SITE, COORDINATOR, Id
from fog_common.wire import topics
from fog_common.wire.api.access_control import NodeRecord
from fog_common.wire.api.enrolment import EnrolmentTokenInfo, EnrolmentTokenList
from fog_common.wire.api.requests import EnrolNodes
from fog_common.wire.clocks import format_utc
from fog_common.wire.security.enrolment import EnrolAnswer, EnrolRefusal, EnrolRequest, Renewal
from fog_common.wire.types import Finite, ShortBytes, ShortStr, Text, Tier
from fog_coordinator.fleet.fleet_state import FleetState
from fog_coordinator.security.audit import AuditTrail
from fog_coordinator.security.operators import Operators
from fog_coordinator.state.effects import JournalRow, SendToNode, StoredRows, TemporaryUser
from fog_coordinator.state.nodes.node import Node
from fog_coordinator.state.wall_clock import WallClock

TOKEN_RETENTION_S: Final = 86_400.0
"""How long an expired token is kept, so that a late node learns why it is refused."""
MAX_RENEWAL_INTERVAL_S: Final = 600.0
"""The longest time between two renewed certificates for a node that does not install them."""


class EnrolmentToken(Struct, frozen=True):
    """A node's one-time key as the journal stores it, without its secret. A node has at most one."""

    node: Id
    tier: Tier
    site: Id
    request_token: ShortStr = field(name="token")
    """The idempotency token of the operator's request, which may be repeated."""
    salt: Text
    """The secret is derived from this salt and the coordinator's private key."""
    created_at: Finite = field(name="made_at")
    expires_at: Finite
    used_by: ShortBytes = b""
    """The public key for which the token was redeemed. It is empty while the token is unused."""
    closed: bool = False
    """Whether the node has stored its certificate or the token has expired, so that it needs no broker user."""
    clock_offset_s: Finite = field(default=0.0, name="offset_s")
    """The wall clock minus the coordinator's time, when `created_at` and `expires_at` were set."""
    operator: Text = ""
    """The operator who has asked for the token."""

    def row(self) -> JournalRow:
        return JournalRow("tickets", (self.node,), msgspec.msgpack.encode(self))


class Enrolments:
    """Issues one-time keys to operators, exchanges them for node certificates, and renews those certificates.

    A token is first *open*, and has a temporary user at the broker. The first valid request *redeems* it, which binds
    it to one public key; only that key may ask again. It is *closed*, and its broker user deleted, when the node has
    stored its certificate or the token expires. `TOKEN_RETENTION_S` after its expiry it is forgotten.
    """

    def __init__(
        self,
        fleet_state: FleetState,
        tables: StoredRows,
        audit: AuditTrail,
        operators: Operators,
        admit_node: Callable[[float, str, NodeRecord], None],
        wall_clock: WallClock,
    ) -> None:
        """Load the tokens from the journal's `tables`.

        `fleet_state` is the coordinator's state of its fleet. `admit_node` stores a node's record, which holds the
        tier, the site and the rights that operators have given it.
        """
        self._fleet_state = fleet_state
        self._credentials = fleet_state.credentials
        self._audit = audit
        self._operators = operators
        self._admit_node = admit_node
        self._wall_clock = wall_clock
        self._tokens = {token.node: self._adjust_for_downtime(token) for token in tables["tickets"].values()}
        if self._credentials.issuer is None:
            self._tokens.clear()
        for token in self._tokens.values():
            if not token.closed:
                self._create_broker_user(token)

    def __contains__(self, node: object) -> bool:
        return node in self._tokens

    @property
    def invited_nodes(self) -> set[str]:
        """The nodes whose tokens can still be used."""
        return {name for name, token in self._tokens.items() if not token.closed}

    # -- operators ---------------------------------------------------------------------------

    def enrol(self, now: float, operator: CertificateHolder | None, request: EnrolNodes) -> EnrolmentTokenList:
        """Issue a token for each of the requested nodes, or for none. A repeated request gets the same tokens again.

        `operator` is the signer of the request, for whom the reply is encrypted.

        Raises:
            ConfigError: A node would have the name of the operator.
            Refused: There is no CA key, the request is unsigned, or a name is taken or revoked.
        """
        if self._credentials.issuer is None:
            raise Refused(
                "the coordinator cannot sign certificates: its configuration lacks `ca_key:`; "
                "`fogctl broker init` makes a CA"
            )
        if operator is None:
            raise Refused(
                "the lines are secret, and are sent only to a fogctl with `identity:` in its configuration; "
                "`fogctl broker init` writes one"
            )
        names = tuple(dict.fromkeys(request.nodes))
        new_names = [
            name for name in names if name not in self._tokens or self._tokens[name].request_token != request.token
        ]
        # Any name may be refused, so make all tokens before storing one.
        new_tokens = [self._new_token(now, operator.name, name, request) for name in new_names]
        for token in new_tokens:
            self.withdraw_token(token.node)
            self._store_token(token)
            self._create_broker_user(token)
        token_infos = tuple(
            EnrolmentTokenInfo(
                node=token.node,
                tier=token.tier,
                site=token.site,
                secret=self._one_time_key(token).secret,
                made_at=token.created_at,
                expires_at=token.expires_at,
            )
            for token in (self._tokens[name] for name in names)
        )
        # If the coordinator manages the broker's users, a node logs in with its one-time user at `password_port`.
        users = self._fleet_state.broker_users
        token_list = EnrolmentTokenList(
            tickets=token_infos, password_port=0, certificate_ends_at=self._certificate_expiry(now)
        )
        if not users.managed:
            return token_list
        pending = ""
        if not all(users.is_confirmed(self._one_time_key(self._tokens[name]).login) for name in names):
            pending = "; ".join(users.problems(now)) or "the broker has not confirmed the one-time users"
        return replace(token_list, password_port=self._credentials.password_port, pending=pending)

    def withdraw_token(self, node: str) -> None:
        """Invalidate the node's token, if it has one."""
        if (token := self._tokens.pop(node, None)) is not None:
            self._fleet_state.effects.write(JournalRow("tickets", (node,), None))
            self._delete_broker_user(token)

    def withdraw_tokens_of(self, operator: str) -> tuple[str, ...]:
        """Invalidate the open, unused tokens that an operator has asked for, and return their nodes."""
        tokens = [token for token in self._tokens.values() if token.operator == operator]
        nodes = tuple(token.node for token in tokens if not (token.used_by or token.closed))
        for node in nodes:
            self.withdraw_token(node)
        return nodes

    def _new_token(self, now: float, user: str, name: str, request: EnrolNodes) -> EnrolmentToken:
        node_table = self._fleet_state.node_table
        if name == user:
            raise ConfigError(f"{name!r} is the user of an operator; a node needs a name of its own")
        if reason := self._name_refusal(name):
            raise Refused(reason)
        node = node_table.get(name)
        has_key = name in node_table.public_keys or (node is not None and node.certificate_holder is not None)
        if has_key and not request.replace:
            raise Refused(
                f"{name} has a key already; with --replace, that key becomes invalid once the new line is used"
            )
        defaults = node_table.records.get(name) or (node.profile if node is not None else NodeRecord("edge", "home"))
        # The salt includes the time, so that a reused request token never revives an old secret.
        salt = f"{name} {now!r} {request.token}"
        return EnrolmentToken(
            name,
            request.tier or defaults.tier,
            request.site or defaults.site,
            request.token,
            salt,
            now,
            now + request.expires_s,
            clock_offset_s=self._wall_clock.offset_s,
            operator=user,
        )

    def _adjust_for_downtime(self, token: EnrolmentToken) -> EnrolmentToken:
        """Age a token of an earlier process by the time for which the coordinator was down.

        The coordinator's time (`now`) never goes back. While it is ahead of the wall clock, a restart resumes it where
        it stopped, and so it misses the downtime. The wall clock's offset from it then grows by that downtime.
        """
        downtime_s = max(0.0, self._wall_clock.offset_s - token.clock_offset_s)
        return replace(
            token,
            created_at=token.created_at - downtime_s,
            expires_at=token.expires_at - downtime_s,
            clock_offset_s=token.clock_offset_s + downtime_s,
        )

    def _name_refusal(self, name: str) -> str | None:
        """Return why no node may have this name, or None."""
        record = self._fleet_state.node_table.records.get(name)
        if name == COORDINATOR or name in self._operators or (record is not None and record.device):
            return f"{name!r} is the user of an operator, a device or the coordinator; a node needs a name of its own"
        return self._fleet_state.revocations.refusal(name)

    # -- nodes -------------------------------------------------------------------------------

    def on_request(self, now: float, sender: str, request: EnrolRequest) -> None:
        """Handle a node's request for a certificate, or its confirmation that it has stored one.

        Raises:
            WireError: The sender is neither the one-time user nor the node itself.
        """
        if sender not in (request.user, request.node):
            raise WireError(f"the enrolment of {request.node!r} came from {sender!r}", "wrong_sender")
        token = self._tokens.get(request.node)
        if token is None or self._one_time_key(token).user != request.user:
            answer = EnrolAnswer(request.public_key, "unknown")
        elif (refusal := self._refusal(now, token, request)) is not None:
            self._audit.record_refusal(now, token.node, "node.join", token.node, refusal)
            answer = EnrolAnswer(request.public_key, refusal)
        elif request.certificate_stored:
            self._close_token(token)
            return
        else:
            answer = self._redeem_token(now, token, request.public_key)
        self._fleet_state.effects.emit(SendToNode(sender, request.site, answer, topics.ENROL))

    def _refusal(self, now: float, token: EnrolmentToken, request: EnrolRequest) -> EnrolRefusal | None:
        """Return why the request is refused, or None. "barred" means that the name is revoked or taken."""
        if not self._one_time_key(token).is_valid_mac(request.signed_bytes, request.mac):
            return "altered"
        # The node has no certificate yet, so its key is wrapped in a holder with a dummy serial number and expiry.
        if not self._keys.is_valid_signature(
            request.signed_bytes, request.signature, CertificateHolder(token.node, "node", request.public_key, 0, now)
        ):
            return "altered"
        if token.used_by not in (b"", request.public_key):
            return "used"
        if now >= token.expires_at:
            return "expired"
        return "barred" if self._name_refusal(token.node) else None

    def _redeem_token(self, now: float, token: EnrolmentToken, public_key: bytes) -> EnrolAnswer:
        """Issue a certificate for the public key, and admit the node if the token is used for the first time.

        The rows are written before the answer is emitted, so that a crash cannot give the token to a second key.
        """
        fleet_state = self._fleet_state
        name = token.node
        issuer = self._issuer_of(
            self._keys.local_holder.ca
        )  # the line pins that CA. The node moves to a newer one later
        certificate = self._issue_certificate(now, issuer, name, public_key)
        if not token.used_by:
            self._store_token(replace(token, used_by=public_key))
            fleet_state.effects.write(fleet_state.node_table.enrol(name, public_key))
            old_record = fleet_state.node_table.records.get(name)
            self._admit_node(
                now, name, NodeRecord(token.tier, token.site, old_record.rights if old_record is not None else None)
            )
            self._audit.record_change(
                now, name, token.request_token, "node.join", f"{name} key={public_key.hex()[:16]}"
            )
            fleet_state.send_changed_desired(now)  # tell the nodes of any change in what they should run
        answer = EnrolAnswer(
            public_key,
            None,
            certificate,
            issuer.certificate,
            token.tier,
            token.site,
            not self._credentials.seals_jobs,  # the node's setting `insecure`
        )
        return replace(answer, mac=self._one_time_key(token).compute_mac(answer.signed_bytes))

    def renew_certificate(self, now: float, node: Node) -> None:
        """Send a new certificate for the same key if the one that the node presents is past half of its lifetime."""
        if node.certificate_holder is None:
            return
        remaining_s = node.certificate_holder.expires_at - self._wall_clock.unix_time(now)
        if not 0 < remaining_s < self._fleet_state.rules.certificate_s / 2 or now < node.renew_at:
            return
        if self._credentials.issuer is not None and not self.renewal_refusal(node.node):
            self.send_certificate(now, node)

    def renewal_refusal(self, name: str) -> str | None:
        """Return why a node of this name gets no new certificate, or None."""
        return self._name_refusal(name) or self._fleet_state.node_table.records.exclusion_reason(name)

    def send_certificate(self, now: float, node: Node) -> None:
        """Send the node a certificate for the key that it has, from the newest CA that it trusts."""
        holder = node.certificate_holder
        assert holder is not None
        node.renew_at = now + min(MAX_RENEWAL_INTERVAL_S, self._fleet_state.rules.certificate_s / 10)
        issuer = self._issuer_of(node.profile.cas[0] if node.profile.cas else holder.ca)
        certificate = self._issue_certificate(now, issuer, node.node, holder.public_key)
        _, announced_site = node.announced_location
        self._fleet_state.effects.emit(SendToNode(node.node, announced_site or node.profile.site, Renewal(certificate)))

    def problems(self, now: float, node: Node) -> list[str]:
        """Describe what is wrong with the node's certificate, and warn if the node would accept unsealed jobs."""
        problems = self._certificate_problems(now, node)
        if node.profile.insecure and node.certificate_holder is not None and self._credentials.seals_jobs:
            problems.append(
                "would accept jobs that are not sealed; remove `insecure: true` "
                "from its agent.yaml once its older jobs have ended, and restart it"
            )
        return problems

    def _certificate_problems(self, now: float, node: Node) -> list[str]:
        remedy = f"`fogctl enroll {node.node} --replace` makes a line for a new one"
        if node.certificate_holder is None:
            is_foreign = bool(node.profile.certificate) and self._credentials.keys is not None
            reason = "its certificate belongs to another fleet, or not to the key that was enrolled last"
            return [f"{reason}; restart its agent if it has just joined, otherwise {remedy}"] if is_foreign else []
        if (remaining_s := node.certificate_holder.expires_at - self._wall_clock.unix_time(now)) <= 0:
            today = format_utc(self._wall_clock.unix_time(now)).partition(" ")[0]
            return [
                (
                    "its certificate has expired, and can no longer be renewed; "
                    f"{remedy}, unless the coordinator's date, {today}, is wrong"
                )
            ]
        if remaining_s < self._fleet_state.rules.certificate_s / 4:
            return [
                (
                    f"its certificate expires in {remaining_s / 86400:.1f} days; "
                    "renewal needs the node online, and `ca_key:` at the coordinator"
                )
            ]
        return []

    def sweep(self, now: float) -> None:
        """Close the tokens that have expired, and forget those that expired long ago."""
        for token in [token for token in self._tokens.values() if now >= token.expires_at]:
            self._close_token(token)
            if now >= token.expires_at + TOKEN_RETENTION_S:
                self.withdraw_token(token.node)

    # -- inside ------------------------------------------------------------------------------

    @property
    def _keys(self) -> IdentityKeys:
        assert self._credentials.keys is not None, "there are no tickets without a CA"
        return self._credentials.keys

    def _one_time_key(self, token: EnrolmentToken) -> OneTimeKey:
        return OneTimeKey(self._keys.derive_secret(f"enrolment {token.salt}")[:SECRET_BYTES])

    def _certificate_expiry(self, now: float) -> float:
        """Return the Unix time at which a certificate issued now expires."""
        return self._wall_clock.unix_time(now) + self._fleet_state.rules.certificate_s

    def _issuer_of(self, ca: str) -> Issuer:
        """Return the old CA if it has this id and is still being replaced, and otherwise the current one."""
        issuer = self._credentials.issuer
        assert issuer is not None
        return issuer.previous if issuer.previous is not None and ca == self._keys.ca_ids[-1] else issuer

    def _issue_certificate(self, now: float, issuer: Issuer, name: str, public_key: bytes) -> bytes:
        certificate = issuer.issue(name, "node", public_key, self._certificate_expiry(now))
        self._fleet_state.revocations.record_certificate(self._keys.verify_certificate(certificate))
        return certificate

    def _store_token(self, token: EnrolmentToken) -> None:
        self._tokens[token.node] = token
        self._fleet_state.effects.write(token.row())

    def _close_token(self, token: EnrolmentToken) -> None:
        if not token.closed:
            self._store_token(replace(token, closed=True))
            self._delete_broker_user(token)

    def _create_broker_user(self, token: EnrolmentToken) -> None:
        """Create the token's temporary user. It logs in as `key.login`, and appears in topics as `key.user`."""
        key = self._one_time_key(token)
        fleet_name = self._credentials.fleet
        publish_topic = topics.to_coordinator(fleet_name, key.user, topics.ENROL)
        subscribe_topic = topics.from_coordinator(fleet_name, CLOUD_SITE, key.user, topics.ENROL)
        self._fleet_state.broker_users.add_member(token.node, "node")  # its certificate then works at once
        self._fleet_state.broker_users.add_temporary_user(
            key.login, TemporaryUser(key.password, publish_topics=(publish_topic,), subscribe_topics=(subscribe_topic,))
        )

    def _delete_broker_user(self, token: EnrolmentToken) -> None:
        self._fleet_state.broker_users.remove(self._one_time_key(token).login)
