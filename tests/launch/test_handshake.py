"""Who may connect to `run`, the hub and the keepers; on real sockets of the loopback address."""

import os
import queue
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest
from deadlines import LIMIT

from mpitrain.errors import UsageError
from mpitrain.launch import handshake
from mpitrain.launch.handshake import connect
from mpitrain.launch.listener import Listener
from mpitrain.launch.times import TIMES

KEY, HERE = "the key of the job", "127.0.0.1"


@pytest.fixture
def listener():
    admitted = queue.SimpleQueue()
    with closing(Listener(KEY, False, admitted.put)) as listener:
        listener.admitted = admitted
        yield listener


def call(listener):
    return socket.create_connection((HERE, listener.address.port), timeout=LIMIT)


def test_the_key_is_not_sent_and_a_recorded_handshake_opens_nothing(listener, monkeypatch):
    listener.serve_in_thread()
    arrived, receive = [], socket.socket.recv
    monkeypatch.setattr(socket.socket, "recv", lambda *given: arrived.append(found := receive(*given)) or found)
    with connect(listener.address, KEY) as line:
        line.sendall(b"hello")
        with listener.admitted.get(timeout=LIMIT) as other_end:
            other_end.setblocking(True)
            assert other_end.recv(99) == b"hello"
    nonce, answer, proof, _, _ = arrived
    assert KEY.encode() not in nonce + answer + proof
    for is_mirrored in (False, True):
        with call(listener) as stranger:
            stranger.sendall(nonce)
            answer = stranger.recv(99)
            stranger.sendall(answer[16:] if is_mirrored else proof)
            assert stranger.recv(99) == b"" and listener.admitted.empty()


@pytest.mark.parametrize("other", ["key", "listener", "host"])
def test_a_caller_accepts_only_the_listener_that_it_means(listener, monkeypatch, other):
    listener.serve_in_thread()
    address = listener.address._replace(identity=listener.address.identity + "0" * (other == "listener"))
    if other == "host":  # where anybody may listen at the same address and port
        monkeypatch.setattr(handshake, "network_stack", lambda: "elsewhere")
    with pytest.raises(ConnectionRefusedError):
        connect(address, KEY + "0" * (other == "key"))
    assert listener.admitted.empty()


@pytest.mark.parametrize("other", ["address", "port"])
def test_a_listener_that_passes_the_handshake_on_gets_no_proof(listener, other):
    def relay():
        with between.accept()[0] as caller, call(listener) as real:
            real.sendall(caller.recv(99))
            caller.sendall(real.recv(99))
            heard.append(caller.recv(99))

    listener.serve_in_thread()
    heard, place = [], (HERE, 0) if other == "port" else ("127.0.0.2", listener.address.port)
    with socket.create_server(place) as between:
        thread = threading.Thread(target=relay)
        thread.start()
        with pytest.raises(ConnectionRefusedError):
            connect(listener.address._replace(addresses=[place[0]], port=between.getsockname()[1]), KEY)
        thread.join()
    assert heard == [b""]


@pytest.mark.parametrize(("count", "seconds"), [(3, TIMES.stranger), (8, TIMES.crowded_stranger)])
def test_strangers_get_no_thread_and_a_limited_time(listener, monkeypatch, count, seconds):
    monkeypatch.setattr(listener, "_most_strangers", lambda: 5)
    threads = set(threading.enumerate())
    with ExitStack() as stack:
        first, *_ = [stack.enter_context(call(listener)) for _ in range(count)]
        for second in range(seconds + 1):
            first.sendall(b"x" * (second % 5 == 0))  # which gains it nothing
            listener.serve(0)
            assert len(listener.strangers) == min(count, 5) and set(threading.enumerate()) <= threads
            listener.tick()
        with suppress(ConnectionResetError):
            assert first.recv(1) == b""
        assert not listener.strangers


def test_a_caller_that_was_too_late_does_not_believe_that_it_is_connected(listener):
    with ThreadPoolExecutor() as threads:
        connected = threads.submit(connect, listener.address, KEY)
        while not any(one.exchanged for one in listener.strangers.values()):
            listener.serve(0.1)
        for _ in range(TIMES.stranger + 1):
            listener.tick()
        assert isinstance(connected.exception(), ConnectionError)


def test_a_site_sets_the_range_of_ports(monkeypatch):
    with socket.create_server((HERE, 0)) as free:
        port = free.getsockname()[1]
    monkeypatch.setenv("MPITRAIN_PORTS", f"{port}-{port}")
    with closing(Listener(KEY, False, print)) as listener:
        assert listener.address.port == port
        with pytest.raises(UsageError, match=f"in use; expected a free one in MPITRAIN_PORTS={port}-{port}: widen"):
            Listener(KEY, False, print)


@pytest.mark.parametrize("text", ["20000", "9-1", "0-9", "1-65536", "a-b"])
def test_a_range_that_cannot_be(monkeypatch, text):
    monkeypatch.setitem(os.environ, "MPITRAIN_PORTS", text)
    with pytest.raises(UsageError, match=f"MPITRAIN_PORTS={text}: expected the first and the last TCP port"):
        Listener(KEY, False, print)


def test_an_interface_that_is_not_there():
    with pytest.raises(UsageError, match="MPITRAIN_INTERFACE=ib9: expected an interface that has an address"):
        Listener(KEY, True, print, interface="ib9")
