"""Clients of Home Assistant, which run with its own Python and libraries.

sign-up        waits until it answers through the proxy, creates its first user, and prints a token
count ADDRESS  reads that token, and prints the numbers of its pings on one WebSocket
find ADDRESS   succeeds when mDNS names this address, and no other of IPv4
"""

import asyncio
import itertools
import queue
import sys

import aiohttp
import zeroconf

HEADERS = {"Host": "home.example.org"}


async def log_in(web, token):
    socket = await web.ws_connect("/api/websocket")
    await socket.receive_json()
    await socket.send_json({"type": "auth", "access_token": token})
    assert (await socket.receive_json())["type"] == "auth_ok"
    return socket


async def is_up(web):
    try:
        return (await web.get("/api/onboarding")).ok
    except aiohttp.ClientConnectorError:
        return False


async def sign_up():
    async with aiohttp.ClientSession("http://10.0.0.51", headers=HEADERS) as web:
        while not await is_up(web):
            await asyncio.sleep(1)
        client = {"client_id": "http://home.example.org/"}
        user = {"name": "owner", "username": "owner", "password": "secret", "language": "en"}
        created = await (await web.post("/api/onboarding/users", json=user | client)).json()
        grant = {"grant_type": "authorization_code", "code": created["auth_code"]}
        token = (await (await web.post("/auth/token", data=grant | client)).json())["access_token"]
        # Otherwise it restarts after five minutes, without its settings for the proxy.
        socket = await log_in(web, token)
        await socket.send_json({"id": 1, "type": "http/config/promote"})
        assert (await socket.receive_json())["success"]
        print(token)


async def count(address):
    async with aiohttp.ClientSession(f"http://{address}", headers=HEADERS) as web:
        socket = await log_in(web, input())
        for number in itertools.count(1):
            await socket.send_json({"id": number, "type": "ping"})
            print((await socket.receive_json())["id"])
            await asyncio.sleep(0.5)


def find(address):
    kind, names = "_home-assistant._tcp.local.", queue.Queue()
    with zeroconf.Zeroconf(["10.0.0.4"]) as mdns:
        zeroconf.ServiceBrowser(mdns, kind, handlers=[lambda name, **_: names.put(name)])
        found = mdns.get_service_info(kind, names.get(timeout=300), timeout=60_000)
        assert found.parsed_addresses(zeroconf.IPVersion.V4Only) == [address], found


match sys.argv[1:]:
    case ["sign-up"]:
        asyncio.run(sign_up())
    case ["count", address]:
        asyncio.run(count(address))
    case ["find", address]:
        find(address)
    case _:
        sys.exit(__doc__)
