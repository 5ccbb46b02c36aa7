"""The shop's MQTT devices: `scanner` reports parcels, and `dock` loads them.

QoS 2 and persistent sessions deliver each parcel once, even across a reconnect.
"""

import itertools
import os
import sys
import threading
import time

from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion


def connect(name: str) -> Client:
    host, port = os.environ.get("MQTT_ADDRESS", "127.0.0.1:1883").rsplit(":", 1)
    client = Client(CallbackAPIVersion.VERSION2, client_id=name, clean_session=False)
    if "SHOP_SHORT_WAITS" in os.environ:
        client.reconnect_delay_set(max_delay=2)
        client.keepalive = 4  # A server that loses power closes no connection.
    client.connect(host, int(port), client.keepalive)
    return client


def scanner() -> None:
    completed = threading.Semaphore(0)
    client = connect("scanner")
    client.on_publish = lambda *_: completed.release()
    client.loop_start()
    for number in itertools.count(int(time.time() * 1000)):
        client.publish("parcels/scanned", f"parcel-{number}", qos=2)
        # `wait_for_publish` would fail without a connection, although the library sends the message later.
        completed.acquire()
        print(f"scanned parcel-{number}", flush=True)
        time.sleep(0.5)


def dock() -> None:
    def subscribe(client: Client, *_: object) -> None:
        client.subscribe("parcels/scanned", qos=2)

    client = connect("dock")
    client.on_connect = subscribe
    client.on_message = lambda _client, _data, message: print("loaded", message.payload.decode(), flush=True)
    client.loop_forever()


match sys.argv[1:]:
    case ["scanner"]:
        scanner()
    case ["dock"]:
        dock()
    case _:
        sys.exit("usage: parcels.py scanner|dock")
