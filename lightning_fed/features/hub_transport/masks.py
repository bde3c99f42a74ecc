"""Pairwise masks that cancel in a sum (Bonawitz et al. 2017, without recovery), and the fixed point that they need."""

from __future__ import annotations

import hmac
import json
import math
import warnings

import torch
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from torch import Tensor

from lightning_fed.federation.exchange.ranks import Ranks
from lightning_fed.hub.identity import verify
from lightning_fed.hub.membership import current_membership, site_name

FRACTION_BITS = 38
LIMB_BITS = 50  # of an int64, which leaves room for the sum of 8,191 sites


class PairwiseMasks:
    """Agrees on a new key with every other site; a collective call. Only a site's first rank gets usable keys.

    Each site signs the list of all public keys. A site's own new key is in that list, so old signatures are useless.

    Args:
        ranks: of all sites.
        secret: authenticates the keys if there is no roster.

    Raises:
        ValueError: if the sites have not all received the same keys.
    """

    def __init__(self, ranks: Ranks, secret: bytes) -> None:
        self._site, self._sums = ranks.site_of[ranks.global_rank], 0
        private = X25519PrivateKey.generate()
        own = private.public_key().public_bytes_raw().hex()
        public = ranks.gather_sites("mask key", own) | ({self._site: own} if ranks.site.is_global_zero else {})
        transcript = json.dumps(["secure aggregation", [(site_name(site), public[site]) for site in public]]).encode()
        authenticate(ranks, transcript, secret)
        self._keys: dict[int, bytes] = {}
        for other in public.keys() - {self._site}:
            shared = private.exchange(X25519PublicKey.from_public_bytes(bytes.fromhex(public[other])))
            self._keys[other] = HKDF(SHA256(), 32, transcript, str(sorted((self._site, other))).encode()).derive(shared)

    def add_(self, values: Tensor) -> Tensor:
        """Mask the int64 values of the next sum, modulo 2**64."""
        self._sums += 1
        nonce, zeros = bytes(8) + self._sums.to_bytes(8, "little"), bytes(values.nbytes)
        for other, key in self._keys.items():
            stream = bytearray(Cipher(algorithms.ChaCha20(key, nonce), None).encryptor().update(zeros))
            mask = torch.frombuffer(stream, dtype=torch.int64).view_as(values)
            values.add_(mask, alpha=1 if self._site < other else -1)
        return values


def authenticate(ranks: Ranks, transcript: bytes, secret: bytes) -> None:
    """Raise a ValueError unless every site proves that it has the same transcript; a collective call."""
    membership = current_membership()
    if not (membership or secret):
        warnings.warn(
            "The keys for secure aggregation are not authenticated, so anyone who can alter the traffic can remove the "
            "masks. Use a hub, or give all sites a secret (docs/guides/security.md).",
            stacklevel=2,
        )

    def tag(site: int) -> bytes:  # differs by site, so that a site's own tag cannot be reflected to it
        return hmac.digest(secret, transcript + str(site).encode(), "sha256")

    def is_valid(site: int, proof: bytes) -> bool:
        if membership is None:
            return hmac.compare_digest(proof, tag(site))
        return verify(membership.roster.sites[site].certificate, proof, transcript)

    own = membership.identity.sign(transcript) if membership else tag(ranks.site_of[ranks.global_rank])
    proofs = ranks.gather_sites("mask signature", own.hex())
    if invalid := [site_name(site) for site, proof in proofs.items() if not is_valid(site, bytes.fromhex(proof))]:
        raise ValueError(
            f"The keys for secure aggregation do not match the signature of {', '.join(invalid)}, so one may have been "
            "replaced on its way. No update was sent. Check the hub and the network before you start again."
        )


def rounded(values: Tensor) -> Tensor:
    """Keep four bits more than float32 has.

    Model values lie on a grid. So an exact sum with known, unequal weights is an equation in integers, which a site can
    solve for the small updates of the others.
    """
    mantissa, exponent = torch.frexp(values)
    return mantissa.mul_(2**28).round_().mul_(exponent.double().sub_(28).exp2_())


def highest_limb(values: Tensor) -> int:
    """The most significant limb that finite values need; 0 if all are below 4,096."""
    exponent = math.frexp(float(values.abs().max()))[1]
    return max((exponent + FRACTION_BITS - 1) // LIMB_BITS, 0)


def to_limbs(values: Tensor, limbs: range) -> list[Tensor]:
    """Split finite float64 values into int64 digits, most significant first."""
    digits = []
    for limb in reversed(limbs):
        digit = (values / _unit(limb)).round_()
        values = values.sub(digit, alpha=_unit(limb))
        digits.append(digit.long())
    return digits


def from_limbs(digits: Tensor, limbs: range) -> Tensor:
    """The inverse of :func:`to_limbs`, also for a sum of its results."""
    total = torch.zeros_like(digits[0], dtype=torch.float64)
    for digit, limb in zip(digits, reversed(limbs)):
        total.add_(digit.double(), alpha=_unit(limb))
    return total


def _unit(limb: int) -> float:
    return 2.0 ** (LIMB_BITS * limb - FRACTION_BITS)
