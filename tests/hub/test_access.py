"""What the hub refuses and logs. The site north uses a plain NATS client here."""

import asyncio
import json
from contextlib import closing

import nats
import pytest
from hubs import eventually, require_server, write_certificate

from lightning_fed.hub.errors import HubRefused
from lightning_fed.hub.identity import create_identity, read_identity
from lightning_fed.hub.link import Link, tls_context
from lightning_fed.hub.roster import read_roster
from lightning_fed.hub.status import read_status

pytestmark = pytest.mark.integration


def assert_refused(hub, identity, logged):
    link = Link(read_roster(hub.roster_path), identity, timeout=60)
    with closing(link), pytest.raises(HubRefused, match=f"refused the certificate of {identity.name}"):
        read_status(link, "hub")
    eventually(lambda: any("TLS handshake error" in line and logged in line for line in hub.log().splitlines()))


async def plain_client(hub, name):
    async def ignore(error):
        pass

    tls = tls_context(read_roster(hub.roster_path), read_identity(hub.identity(name)))
    return await nats.connect(
        f"tls://127.0.0.1:{hub.port}", tls=tls, tls_hostname="hub", error_cb=ignore, connect_timeout=60
    )


def await_violations(hub, kind, subjects):
    def are_logged():
        lines = [line for line in hub.log().splitlines() if f"{kind} Violation" in line and "north" in line]
        return all(any(f'"{subject}"' in line for line in lines) for subject in subjects)

    eventually(are_logged)


@pytest.mark.parametrize("name", ["east", "south"])
def test_an_unlisted_certificate(hub, tmp_path, name):
    assert_refused(hub, create_identity(tmp_path / name, 1), "unknown authority")


@pytest.mark.parametrize("name", ["south", "hub"])
def test_a_certificate_that_a_listed_site_has_issued(hub, tmp_path, name):
    minted = write_certificate(tmp_path / name, [name], issuer=read_identity(hub.identity("north")))
    assert_refused(hub, minted, "cannot sign")


def test_an_expired_certificate(stopped_hub, tmp_path):
    require_server()
    expired = create_identity(tmp_path / "north", days=-0.5)
    (stopped_hub.folder / "north.crt").write_text(expired.certificate)
    stopped_hub.start()
    assert_refused(stopped_hub, expired, "expired")


def test_a_site_refuses_a_server_without_the_hubs_key(hub, tmp_path):
    (hub.folder / "hub.crt").write_text(create_identity(tmp_path / "other/hub", 1).certificate)
    with pytest.raises(HubRefused, match="does not have the hub's certificate"):
        hub.connect("north")


def test_reading_the_messages_of_another_site(hub):
    forbidden = [">", "mail.>", "from.*.mail.*.west.*", "mail.south.west.data", "from.>", "store.>", "$SYS.>"]
    south, west = hub.connect("south"), hub.connect("west")

    async def read():
        north = await plain_client(hub, "north")
        subscriptions = [await north.subscribe(subject) for subject in (*forbidden, "_INBOX.>")]
        own = await north.subscribe("from.south.mail.south.north.data")
        await own.next_msg(60)
        south.send(2, "models", "update", b"private")
        assert west.receive("models", 60).payload == b"private"
        assert west.store.get("key") is None
        south.note(0, "models", "note", b"last")
        while not (await own.next_msg(60)).data.endswith(b"last"):
            pass
        assert not any(subscription.pending_msgs for subscription in subscriptions)
        await north.close()

    asyncio.run(read())
    await_violations(hub, "Subscription", forbidden)


def test_sending_under_another_name_directly_or_by_a_reply_subject(hub):
    south = hub.connect("south")
    south.store_of(1).set("key", b"value")
    key = f"store.south.{south.roster.digest[:16]}.key"
    names = ["mail.south.west.forged", key, "store.hub.hub.status"]
    management = ["api.STREAM.PURGE.south", "$JS.API.STREAM.DELETE.south", "$JS.API.CONSUMER.CREATE._shared"]
    management.append("from.south.mail.south.west.forged")
    pulls = ["$JS.API.CONSUMER.MSG.NEXT._shared.north", "api.CONSUMER.MSG.NEXT._shared.north"]
    permitted = {
        "store.north.any": b"forged",
        "store._shared.any": b"forged",
        "api.STREAM.MSG.GET.south": json.dumps({"last_by_subj": key}).encode(),
        "api.STREAM.PURGE.north": b"",
    }

    async def send():
        north, west = await plain_client(hub, "north"), await plain_client(hub, "west")
        arrived = await west.subscribe("from.*.mail.*.west.forged")
        await west.request("store.west.any", b"", 60)
        for target in names + management:
            await north.publish(target)
            for subject, data in (permitted | dict.fromkeys([*pulls, "mail.north.south.probe"], b"1")).items():
                await north.publish(subject, data, reply=target)
        for subject in permitted:
            await north.publish("store.north.any", reply=subject)
        await north.request("store.north.any", b"", 60)
        eventually(lambda: hub.log().count("north would send under the name of") == len(names) * len(permitted))
        await north.publish("mail.north.west.forged")
        assert (await arrived.next_msg(60)).subject == "from.north.mail.north.west.forged"
        await north.close()
        await west.close()

    asyncio.run(send())
    await_violations(hub, "Publish", names + management + pulls)
    assert hub.connect("west").store_of(1).get("key") == b"value"


def test_a_malformed_frame_is_logged_and_ignored(hub, caplog):
    south, west = hub.connect("south"), hub.connect("west")
    with closing(Link(south.roster, read_identity(hub.identity("north")), 60)) as north:
        read_status(north, "hub")
        north.run(north.publish, "mail.north.west.data", b"short")
        eventually(lambda: "Refused a message from north because it is malformed" in caplog.text)
    south.send(2, "models", "update", b"next")
    assert west.receive("models", 60).payload == b"next"
