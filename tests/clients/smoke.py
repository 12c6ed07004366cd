"""The smoke tests with gRPC's C core: smoke.py ADDRESS DESCRIPTORS [CA [CERT KEY]].

It prints the name of each that passes and ends at the first that does not. With REQUESTS in the environment it sends so many
requests instead, beside a watch. With CANCELS it cancels so many.
"""

import os
import queue
import sys
import traceback
from concurrent import futures
from pathlib import Path

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

PATIENCE = 30  # seconds for a call


class Protocol:
    """The messages and methods of a set of descriptors."""

    def __init__(self, encoded):
        self.pool = descriptor_pool.DescriptorPool()
        for file in descriptor_pb2.FileDescriptorSet.FromString(encoded).file:
            self.pool.Add(file)

    def _message(self, descriptor):
        if hasattr(message_factory, "GetMessageClass"):  # from protobuf 4.22 on
            return message_factory.GetMessageClass(descriptor)
        return message_factory.MessageFactory(self.pool).GetPrototype(descriptor)

    def type(self, name):
        """Returns the class of a message of the package etcdserverpb."""
        return self._message(self.pool.FindMessageTypeByName("etcdserverpb." + name))

    def method(self, channel, name, **options):
        """Returns a function for a method, as "etcdserverpb.KV/Put", that takes the fields of its request."""
        service, method = name.split("/")
        m = self.pool.FindServiceByName(service).methods_by_name[method]
        request, response = self._message(m.input_type), self._message(m.output_type)
        kind = "stream_stream" if name in STREAMS else "unary_unary"
        stub = getattr(channel, kind)(
            "/" + name, request_serializer=request.SerializeToString, response_deserializer=response.FromString)
        if name in STREAMS:
            return stub
        return lambda timeout=PATIENCE, metadata=None, **fields: stub(
            request(**fields), timeout=timeout, metadata=metadata, **options)


STREAMS = ("etcdserverpb.Watch/Watch", "etcdserverpb.Lease/LeaseKeepAlive")


def fails(code, details, call, **fields):
    """Checks that a call ends with a status; details of None may be any."""
    try:
        call(**fields)
    except grpc.RpcError as err:
        assert err.code() == code and details in (None, err.details()), err
        return
    raise AssertionError(f"{code} was expected and the call has succeeded")


class Sender:
    """The requests of a stream, as they are sent."""

    def __init__(self):
        self.requests = queue.Queue()
        self.send = self.requests.put

    def close(self):
        self.requests.put(None)

    def __iter__(self):
        return iter(self.requests.get, None)


class Smoke:
    """The tests, each a method; NAMES has their order."""

    NAMES = ("put", "get", "txn", "delete", "range with limit", "error", "watch", "lease", "deadline", "metadata", "gzip",
             "large value", "concurrent requests")
    ON_REQUEST = {"REQUESTS": "many requests", "CANCELS": "cancelled calls"}  # by their variable in the environment

    def __init__(self, channel, protocol, has_certificate):
        self.has_certificate = has_certificate
        self.channel, self.protocol = channel, protocol
        self.put, self.range = self.method("KV/Put"), self.method("KV/Range")

    def method(self, name, **options):
        return self.protocol.method(self.channel, "etcdserverpb." + name, **options)

    def test_put(self):
        first = self.put(key=b"a", value=b"1")
        second = self.put(key=b"a", value=b"2", prev_kv=True)
        assert second.prev_kv.value == b"1", second
        assert second.header.revision == first.header.revision + 1, second

    def test_get(self):
        answer = self.range(key=b"a")
        assert (answer.count, answer.kvs[0].value, answer.kvs[0].version) == (1, b"2", 2), answer

    def test_txn(self):
        compare = self.protocol.type("Compare")
        request = {
            "compare": [compare(key=b"t", target=compare.CREATE, result=compare.EQUAL, create_revision=0)],
            "success": [{"request_put": {"key": b"t", "value": b"made"}}],
            "failure": [{"request_range": {"key": b"t"}}],
        }
        txn = self.method("KV/Txn")
        assert txn(**request).succeeded
        again = txn(**request)
        assert not again.succeeded and again.responses[0].response_range.kvs[0].value == b"made", again

    def test_delete(self):
        answer = self.method("KV/DeleteRange")(key=b"t", prev_kv=True)
        assert answer.deleted == 1 and answer.prev_kvs[0].value == b"made", answer
        assert self.range(key=b"t").count == 0

    def test_range_with_limit(self):
        for i in range(10):
            self.put(key=b"r%d" % i, value=b"%d" % i)
        answer = self.range(key=b"r", range_end=b"s", limit=3)
        assert [one.key for one in answer.kvs] == [b"r0", b"r1", b"r2"], answer
        assert answer.more and answer.count == 10, answer

    def test_error(self):
        fails(grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: key is not provided", self.put, value=b"v")
        fails(grpc.StatusCode.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision",
              self.range, key=b"a", revision=1_000_000)

    def test_watch(self):
        request, sender = self.protocol.type("WatchRequest"), Sender()
        watch = self.method("Watch/Watch")(iter(sender), timeout=PATIENCE)
        sender.send(request(create_request={"key": b"w"}))
        created = next(watch)
        assert created.created, created
        self.put(key=b"w", value=b"1")
        events = next(watch).events
        assert events[0].type == 0 and events[0].kv.value == b"1", events
        sender.send(request(cancel_request={"watch_id": created.watch_id}))
        assert next(watch).canceled
        watch.cancel()
        fails(grpc.StatusCode.CANCELLED, None, lambda: next(watch))
        sender.close()

    def test_lease(self):
        lease = self.method("Lease/LeaseGrant")(TTL=60).ID
        self.put(key=b"l", value=b"1", lease=lease)
        request, sender = self.protocol.type("LeaseKeepAliveRequest"), Sender()
        alive = self.method("Lease/LeaseKeepAlive")(iter(sender), timeout=PATIENCE)
        for _ in range(3):
            sender.send(request(ID=lease))
            answer = next(alive)
            assert (answer.ID, answer.TTL) == (lease, 60), answer
        sender.close()
        assert next(alive, None) is None
        self.method("Lease/LeaseRevoke")(ID=lease)
        assert self.range(key=b"l").count == 0

    def test_deadline(self):
        lock = self.protocol.method(self.channel, "v3lockpb.Lock/Lock")
        key = lock(name=b"lock").key
        fails(grpc.StatusCode.DEADLINE_EXCEEDED, None, lock, name=b"lock", timeout=0.2)
        self.protocol.method(self.channel, "v3lockpb.Lock/Unlock")(key=key)

    def test_metadata(self):
        self.method("Auth/UserAdd")(name="root", password="secret")
        self.method("Auth/RoleAdd")(name="root")
        self.method("Auth/UserGrantRole")(user="root", role="root")
        self.method("Auth/AuthEnable")()
        token = self.method("Auth/Authenticate")(name="root", password="secret").token
        assert self.range(key=b"a", metadata=[("token", token)]).count == 1
        if self.has_certificate:  # it names root
            assert self.range(key=b"a").count == 1
        else:
            fails(grpc.StatusCode.INVALID_ARGUMENT, "etcdserver: user name is empty", self.range, key=b"a")
        fails(grpc.StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token",
              self.range, key=b"a", metadata=[("token", "wrong")])
        self.method("Auth/AuthDisable")(metadata=[("token", token)])

    def test_gzip(self):
        value = b"compressible " * 8000
        self.method("KV/Put", compression=grpc.Compression.Gzip)(key=b"z", value=value)
        assert self.method("KV/Range", compression=grpc.Compression.Gzip)(key=b"z").kvs[0].value == value
        assert self.range(key=b"z").kvs[0].value == value

    def test_large_value(self):
        value = b"a mebibyte " * (1 << 20)
        self.put(key=b"large", value=value[:1 << 20])
        assert self.range(key=b"large").kvs[0].value == value[:1 << 20]

    def test_concurrent_requests(self):
        keys = [b"c%d" % i for i in range(200)]
        with futures.ThreadPoolExecutor(len(keys)) as pool:
            list(pool.map(lambda key: self.put(key=key, value=key), keys))
            answers = list(pool.map(lambda key: self.range(key=key).kvs[0].value, keys))
        assert answers == keys, answers

    def test_many_requests(self):
        """Sends requests on one connection, 32 at a time. Every tenth is a put, and the watch has to see all of them."""
        requests = int(os.environ["REQUESTS"])
        sender = Sender()
        watch = self.method("Watch/Watch")(iter(sender))
        sender.send(self.protocol.type("WatchRequest")(create_request={"key": b"many"}))
        assert next(watch).created

        def ask(i):
            if i % 10 == 0:
                self.put(key=b"many", value=b"value")
            else:
                self.range(key=b"many")

        with futures.ThreadPoolExecutor(33) as pool:
            seen = pool.submit(self.count_events, watch, len(range(0, requests, 10)))
            for _ in pool.map(ask, range(requests)):
                pass
            seen.result(PATIENCE)
        watch.cancel()
        sender.close()

    def test_cancelled_calls(self):
        """Cancels calls as soon as they have begun. Other calls and a watch on the connection have to survive that."""
        sender = Sender()
        watch = self.method("Watch/Watch")(iter(sender))
        sender.send(self.protocol.type("WatchRequest")(create_request={"key": b"survivor"}))
        assert next(watch).created

        get = self.channel.unary_unary("/etcdserverpb.KV/Range")
        request = self.protocol.type("RangeRequest")(key=b"survivor").SerializeToString()
        for _ in range(int(os.environ["CANCELS"])):
            other = get.future(request)  # while the library writes this call, the header of the next one waits
            get.future(request).cancel()
            other.result(PATIENCE)

        self.put(key=b"survivor", value=b"1")
        assert next(watch).events[0].kv.value == b"1"
        watch.cancel()
        sender.close()

    @staticmethod
    def count_events(watch, most):
        """Takes events of a watch until there were so many."""
        count = 0
        while count < most:
            count += len(next(watch).events)


def main(address, descriptors, ca=None, cert=None, key=None):
    with open(descriptors, "rb") as file:
        protocol = Protocol(file.read())
    options = [("grpc.max_receive_message_length", -1)]
    if ca:
        files = (name and Path(name).read_bytes() for name in (ca, key, cert))
        channel = grpc.secure_channel(address, grpc.ssl_channel_credentials(*files), options)
    else:
        channel = grpc.insecure_channel(address, options)
    with channel:
        smoke = Smoke(channel, protocol, has_certificate=cert is not None)
        chosen = [name for variable, name in Smoke.ON_REQUEST.items() if variable in os.environ]
        for name in chosen or Smoke.NAMES:
            try:
                getattr(smoke, "test_" + name.replace(" ", "_"))()
            except Exception:  # whatever it is, the case has not passed
                traceback.print_exc()
                sys.exit(f"{name}: failed")
            print(name, flush=True)


main(*sys.argv[1:])
