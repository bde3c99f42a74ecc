"""A site's spent privacy budget, written to its disk before anything derived from the steps is sent.

A checkpoint lacks the rounds after it, which other sites have seen. Each site has a random *account* for the life of a
run, and remembers those of the others, so that a site which has lost its disk is not taken for a new one.
"""

from __future__ import annotations

import hashlib
import json
import os
import uuid
import warnings
from collections.abc import Iterator
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

from lightning_fed._lightning import Trainer, get_filesystem
from lightning_fed.features.sample_privacy.accountants import Accountants
from lightning_fed.features.sites.changes.matching import SITES_KEY, roster_names
from lightning_fed.federation.checkpoints.durable_files import StagedFile, UrlPath, path_of
from lightning_fed.federation.checkpoints.folders import saves, saving_callbacks
from lightning_fed.federation.checkpoints.manifest import KEY, files_in
from lightning_fed.federation.federation import Federation
from lightning_fed.federation.privacy_options import SampleLevelPrivacy
from lightning_fed.hub.membership import site_name

FOLDER = "privacy-ledger"
LEDGER_KEY = "privacy_ledger"  # optional, in the ordinary file


class Ledger:
    """The ledger of one fit at a site.

    Attributes:
        account: this site's; empty until it is known.
        has_lost_steps: whether any site has spent more than the state that the fit starts from.
    """

    def __init__(
        self, privacy: SampleLevelPrivacy, accountants: Accountants, federation: Federation, trainer: Trainer
    ) -> None:
        self._accountants, self._federation, self._trainer = accountants, federation, trainer
        self._site, self.account = federation.exchange.host, ""
        settings = privacy.clip, privacy.noise_multiplier, privacy.target_epsilon, privacy.delta
        described = repr(settings) + " per client" * privacy.noise_per_client
        self._prefix = hashlib.sha256(described.encode()).hexdigest()[:8]
        self._accounts: dict[int, str] = {}  # by the sites' first clients
        self._known: dict[str, str | None] = {}  # the run's accounts, with their roster names
        self._written: dict[str, Any] | None = None
        self._spent_at_end: dict[str, Any] | None = None  # of the account's last fit, if that has finished
        self._is_announced = self._is_open = self._is_on_disk = self.has_lost_steps = False

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        sites = checkpoint[SITES_KEY]
        earlier = {client: f"{checkpoint[KEY]['seed']}-{client}" for client in range(sites["count"])}
        saved = checkpoint.get(LEDGER_KEY, {"accounts": earlier, "known": dict.fromkeys(earlier.values())})
        self.account, self._known = saved["accounts"].get(sites["origin"], ""), dict(saved["known"])

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint[LEDGER_KEY] = {"accounts": dict(self._accounts), "known": dict(self._known)}

    def announce(self) -> None:
        """Find this site's account. With fault tolerance, this must precede the sites' first meeting."""
        if self._is_announced:
            return
        self._is_announced, peers = True, self._federation.peers
        if peers is not None and (published := peers.published("privacy").get(self._site)):  # before a restart
            self.account = published["account"]
            self._take(published)
        if not self.account:
            self.account = next((each["account"] for each in self._own_entries() if not each["is_finished"]), "")
        if not self._read() and self._federation.round and self.account:
            warnings.warn(
                f"{site_name(self._site)} found no {FOLDER} for its checkpoint, so epsilon may omit later rounds that "
                "other sites have seen. Move that folder together with the checkpoints.",
                stacklevel=2,
            )
        if peers is not None:
            peers.publish("accounts", self._entry())

    def open(self) -> None:
        """Exchange the sites' budgets; a collective call.

        Raises:
            ValueError: if this site has no ledger, but has taken part in the run.
        """
        if self._is_open:
            return
        self.announce()
        entries, problem = self._exchange("accounts"), ""
        for entry in entries.values():
            self._known = entry["known"] | self._known
        present = {entry["account"] for entry in entries.values()}
        name = site_name(self._site) if roster_names() else None
        # Without names, any account that no site has claimed may be this one's.
        suspects = {each for each, owner in self._known.items() if owner == name or None in (owner, name)} - present
        if suspects and not self.account:
            self.account = next((each["account"] for each in self._own_entries() if each["account"] in suspects), "")
            self._read()
            if not self.account:
                problem = (
                    f"{site_name(self._site)} has no record of its spent privacy budget, but "
                    f"{'has taken part in this run' if name else 'may be a site of this run that is now missing'}. "
                    f"Restore its {FOLDER} folder from a backup, or resume without it. A site with new data can join "
                    "under a new roster name, or together with all present sites."
                )
        if problem := next(filter(None, self._federation.ranks.gather_plain(problem)), ""):
            if self._federation.ranks.is_elastic or self._federation.round:
                raise ValueError(problem)
            warnings.warn(problem, stacklevel=2)  # all sites start from scratch, so this may be another run
        if len(entries) == self._federation.layout.num_hosts:  # the other anonymous accounts have left
            self._known = {account: owner for account, owner in self._known.items() if owner}
        self.account, self._is_open = self.account or uuid.uuid4().hex, True
        self.record()
        self.update()
        self.has_lost_steps = any(self._federation.ranks.gather_plain(self.has_lost_steps))

    def update(self) -> None:
        """Learn what the other sites have spent; without fault tolerance, a collective call."""
        for site, entry in self._exchange("privacy").items():
            clients = self._federation.layout.clients_of(site)
            self._accountants.merge(clients, entry["spent"])
            self._accounts[clients.start] = entry["account"]
            self._known[entry["account"]] = site_name(site) if roster_names() else None

    def record(self, is_finished: bool = False) -> None:
        """Write the steps taken so far durably; raises an OSError if that fails."""
        if not self._is_open:
            return
        entry = self._entry()
        entry["is_finished"] = is_finished or entry["spent"] == self._spent_at_end
        if entry == self._written:
            return
        self._write(json.dumps(entry).encode())
        self._written = entry
        if (peers := self._federation.peers) is not None:
            peers.publish("privacy", entry)

    def close(self) -> None:
        """The fit has ended, so a later one without a checkpoint is a new run."""
        self.record(is_finished=True)
        self._is_open = False

    def _write(self, content: bytes) -> None:
        first, *copies = self._paths()
        try:
            write_durably(content, first)
            self._is_on_disk = True
        except Exception as error:  # remote file systems have their own kinds
            problem = f"The spent privacy budget could not be written to {str(first)!r} ({error})"
            if self._is_on_disk or self._federation.ranks.is_elastic:
                raise OSError(
                    f"{problem}, so no update was sent. Free disk space or make the folder writable, then resume."
                ) from error
            if self._written is None:
                warnings.warn(f"{problem}, so epsilon would omit the rounds lost in a crash.", stacklevel=2)
        for path in copies:
            with suppress(Exception):
                write_durably(content, path)

    def _entry(self) -> dict[str, Any]:
        spent = self._accountants.state_of(self._federation.exchange.clients)
        return {"site": site_name(self._site), "account": self.account, "spent": spent, "known": dict(self._known)}

    def _exchange(self, topic: str) -> dict[int, Any]:
        peers = self._federation.peers
        return self._federation.ranks.gather_sites(topic, self._entry()) if peers is None else peers.published(topic)

    def _take(self, entry: dict[str, Any]) -> None:
        self._known |= entry["known"]
        self._spent_at_end = entry["spent"] if entry["is_finished"] else None
        if steps := self._accountants.merge(self._federation.exchange.clients, entry["spent"]):
            self.has_lost_steps = True
            warnings.warn(
                f"The epsilon of {site_name(self._site)} includes {steps} steps of an earlier fit that are not in the "
                f"resumed state, since other sites may have seen them. They are recorded in {str(self._paths()[0])!r}.",
                stacklevel=2,
            )

    def _read(self) -> bool:
        """Add what the account's files record; returns whether there are any."""
        paths = [path for path in self._files() if path in self._paths()]
        for path in paths:
            self._take(read_entry(path))
        return bool(paths)

    def _own_entries(self) -> Iterator[dict[str, Any]]:
        return (entry for entry in map(read_entry, self._files()) if entry["site"] == site_name(self._site))

    def _files(self) -> list[Path]:
        """Those with these privacy settings. Without fault tolerance, a fit needs no accessible folder."""
        paths: list[Path] = []
        for folder in self._folders():
            with nullcontext() if self._federation.ranks.is_elastic else suppress(Exception):
                paths += files_in(folder)
        return [path for path in paths if path.match(f"{self._prefix}-*.json")]

    def _folders(self) -> list[Path]:
        """Beside the checkpoints, and in the root directory, since a logger's folder changes with each start."""
        saving = [each.dirpath for each in saving_callbacks(self._trainer) if each.dirpath and saves(each)]
        return [*dict.fromkeys(path_of(folder) / FOLDER for folder in (*saving[:1], self._trainer.default_root_dir))]

    def _paths(self) -> list[Path]:
        return [folder / f"{self._prefix}-{Path(self.account).name}.json" for folder in self._folders()]


def write_durably(content: bytes, path: Path) -> None:
    """Replace a file; the folders that this creates also survive a power failure."""
    created = [folder for folder in path.parents if not folder.exists()] if not isinstance(path, UrlPath) else []
    StagedFile(content, path).commit()
    for folder in created:
        descriptor = os.open(folder.parent, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def read_entry(path: Path) -> dict[str, Any]:
    try:
        entry = json.loads(get_filesystem(path).cat_file(str(path)))
        return {name: entry[name] for name in ("site", "account", "spent", "known", "is_finished")}
    except (KeyError, TypeError, ValueError) as error:
        raise ValueError(
            f"The privacy ledger {str(path)!r} is damaged, so the spent budget is unknown. Restore it from a copy."
        ) from error
