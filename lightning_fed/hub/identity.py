"""The private key and self-signed certificate of a site or the hub."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

PEM = serialization.Encoding.PEM
# Separates our signatures from those that TLS makes with the same key.
SIGNATURE_CONTEXT = b"lightning_fed signature\0"


@dataclass(frozen=True)
class Identity:
    """A key and its certificate, stored as ``<path>.key`` and ``<path>.crt``."""

    name: str
    path: Path
    certificate: str = field(repr=False)
    key: Ed25519PrivateKey = field(repr=False, compare=False)

    @property
    def key_file(self) -> Path:
        return Path(f"{self.path}.key")

    @property
    def certificate_file(self) -> Path:
        return Path(f"{self.path}.crt")

    def sign(self, data: bytes) -> bytes:
        """Return a signature that :func:`verify` accepts."""
        return self.key.sign(SIGNATURE_CONTEXT + data)


def verify(certificate: str, signature: bytes, data: bytes) -> bool:
    """Whether the owner of a roster's certificate signed the data."""
    key = x509.load_pem_x509_certificate(certificate.encode()).public_key()
    assert isinstance(key, Ed25519PublicKey)
    try:
        key.verify(bytes(signature), SIGNATURE_CONTEXT + data)
    except InvalidSignature:
        return False
    return True


def check_name(name: object) -> str:
    """Return a name that is valid both as a DNS label and in a NATS subject, or raise ValueError."""
    if not isinstance(name, str) or not re.fullmatch(r"[a-z]([a-z0-9-]{0,61}[a-z0-9])?", name):
        raise ValueError(
            f"{name!r} is not a valid name. Use up to 63 lowercase letters, digits and inner hyphens, "
            "starting with a letter."
        )
    return name


def create_identity(path: str | Path, days: float) -> Identity:
    """Write a new key and a certificate for the last component of ``path``. Never overwrites a file."""
    path = Path(path).absolute()
    name, key, now = check_name(path.name), Ed25519PrivateKey.generate(), datetime.now(UTC)
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
    usages = [ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH]
    certificate = (
        x509.CertificateBuilder(subject, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))  # clocks differ
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .sign(key, None)
    )
    identity = Identity(name, path, certificate.public_bytes(PEM).decode(), key)
    for file in (identity.key_file, identity.certificate_file):
        if file.exists():
            raise ValueError(f"{file} exists already. To replace the identity, move its key and certificate away.")
    path.parent.mkdir(parents=True, exist_ok=True)
    with open(os.open(identity.key_file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as key_file:
        key_file.write(key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))
    identity.certificate_file.write_text(identity.certificate)
    return identity


def read_identity(path: str | Path) -> Identity:
    """Read an identity, given the path of its files with or without their suffix."""
    path = Path(path).expanduser().absolute()
    if path.suffix in (".key", ".crt"):
        path = path.with_suffix("")
    try:
        key_bytes, certificate_bytes = Path(f"{path}.key").read_bytes(), Path(f"{path}.crt").read_bytes()
    except OSError as error:
        raise ValueError(
            f"Cannot read {error.filename}: {error.strerror}. Pass the path of your key as --identity, or create one "
            f"with `lightning-fed identity {path.name}`."
        ) from None
    name, certificate = parse_certificate(certificate_bytes, f"{path}.crt")
    try:
        key = serialization.load_pem_private_key(key_bytes, password=None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        raise ValueError(f"{path}.key is not an unencrypted PEM key. Restore it, or create a new identity.") from None
    public_key = x509.load_pem_x509_certificate(certificate.encode()).public_key()
    if not isinstance(key, Ed25519PrivateKey) or key.public_key() != public_key:
        raise ValueError(f"{path}.key does not belong to {path}.crt. Restore both, or create a new identity.")
    return Identity(name, path, certificate, key)


def parse_certificate(text: bytes, what: str) -> tuple[str, str]:
    """Return the name and the normalized PEM text of a certificate that is safe to pin.

    The server trusts each listed certificate as a root, and takes the user from any of its names. So a certificate
    that may sign others, or that has a second name, would let its owner log in as another site.
    """
    fix = "Use the .crt file that `lightning-fed identity` wrote."
    if b"PRIVATE KEY" in text:
        raise ValueError(f"{what} contains a private key, which must stay with its owner. {fix}")
    try:
        (certificate,) = x509.load_pem_x509_certificates(text)
        certificate.verify_directly_issued_by(certificate)
        may_sign = certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
        names = list(certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except Exception as error:  # cryptography's parsing errors have no common base class
        raise ValueError(f"{what} is damaged, or is not a single self-signed PEM certificate. {fix}") from error
    if may_sign or certificate.version is not x509.Version.v3:
        raise ValueError(f"{what} may sign other certificates. {fix}")
    subject = certificate.subject.rfc4514_string()
    if len(names) != 1 or not isinstance(names[0], x509.DNSName) or subject != f"CN={names[0].value}":
        raise ValueError(f"{what} must have exactly one name. {fix}")
    if not isinstance(certificate.public_key(), Ed25519PublicKey):
        raise ValueError(f"{what} does not have an Ed25519 key. {fix}")
    return check_name(names[0].value), certificate.public_bytes(PEM).decode()


def expiry(certificate: str) -> datetime:
    """When a certificate expires."""
    return x509.load_pem_x509_certificate(certificate.encode()).not_valid_after_utc


def fingerprint(certificate: str) -> str:
    """A certificate's SHA-256 fingerprint, as ``openssl x509`` prints it."""
    return x509.load_pem_x509_certificate(certificate.encode()).fingerprint(hashes.SHA256()).hex(":").upper()


def has_expired(certificate: str) -> bool:
    return expiry(certificate) < datetime.now(UTC)


def require_unexpired(name: str, certificate: str) -> None:
    """Raise ValueError if a certificate has expired."""
    if has_expired(certificate):
        raise ValueError(
            f"The certificate of {name} expired on {expiry(certificate):%Y-%m-%d}. Create a new one with "
            f"`lightning-fed identity {name}`, and update the roster at the hub and all sites."
        )
