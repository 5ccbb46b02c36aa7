"""Single requests with kafka-python's codec, for what a client would hide or never send."""

import socket
import struct

from kafka.protocol.consumer import FetchRequest, FetchResponse, OffsetFetchRequest, OffsetFetchResponse
from kafka.protocol.metadata import (
    FindCoordinatorRequest,
    FindCoordinatorResponse,
    MetadataRequest,
    MetadataResponse,
)
from kafka.protocol.producer import (
    AddOffsetsToTxnRequest,
    AddOffsetsToTxnResponse,
    EndTxnRequest,
    EndTxnResponse,
    InitProducerIdRequest,
    InitProducerIdResponse,
    ProduceRequest,
    ProduceResponse,
    TxnOffsetCommitRequest,
    TxnOffsetCommitResponse,
)
from kafka.record import MemoryRecords
from kafka.record.default_records import DefaultRecordBatchBuilder
from kafka.record.util import calc_crc32c
from support.brokers import until
from support.harness import TIMEOUT

GZIP = 1


def frame(key, version, body=b""):
    """A request with the correlation id 1 and no client id."""
    return struct.pack(">ihhih", 10 + len(body), key, version, 1, -1) + body


def batch(*values, producer=(-1, -1, -1), codec=0, is_transactional=False):
    """`producer` is the id, the epoch and the first sequence."""
    builder = DefaultRecordBatchBuilder(2, codec, is_transactional, *producer, 1 << 30)
    for offset, value in enumerate(values):
        builder.append(offset, 1000, b"key", value, [])
    return bytes(builder.build())


def patched(batch, at, replacement):
    """A batch with other bytes, and a checksum that fits them."""
    covered = batch[21:at] + replacement + batch[at + len(replacement) :]
    return batch[:17] + struct.pack(">I", calc_crc32c(covered)) + covered


def produce_request(topic, *batches, acks=-1, version=8, transactional_id=None):
    """With a batch for each partition."""
    data = ProduceRequest.TopicProduceData
    partitions = [data.PartitionProduceData(index=index, records=one) for index, one in enumerate(batches)]
    topics = [data(name=topic, partition_data=partitions)]
    return ProduceRequest[version](
        transactional_id=transactional_id, acks=acks, timeout_ms=30_000, topic_data=topics
    )


def records(fetched):
    """The offsets and values."""
    batches = iter(MemoryRecords(bytes(fetched.records or b"")).next_batch, None)
    return [(record.offset, record.value) for one in batches for record in one]


class Wire:
    def __init__(self, node, tls=None):
        self.socket = socket.create_connection(("127.0.0.1", node.kafka), TIMEOUT)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_hostname="127.0.0.1")
        self.file = self.socket.makefile("rb")

    def send(self, request):
        request.with_header()
        self.socket.sendall(request.encode(header=True, framed=True))

    def read(self):
        """The next response, which is empty if the server has closed the connection."""
        try:
            return self.file.read(int.from_bytes(self.file.read(4), "big"))
        except ConnectionResetError:
            return b""

    def exchange(self, data):
        self.socket.sendall(data)
        return self.read()

    def call(self, request, response):
        self.send(request)
        return response.decode(self.read(), request.API_VERSION, header=True)

    def produced(self):
        """The error code and offset of each partition in the next response."""
        (topic,) = ProduceResponse.decode(self.read(), 8, header=True).responses
        return [
            (p.error_code, p.base_offset) for p in sorted(topic.partition_responses, key=lambda p: p.index)
        ]

    def produce(self, topic, *batches):
        self.send(produce_request(topic, *batches))
        return self.produced()

    def init(self, name, timeout_ms=600_000):
        """The producer id and epoch for a transactional id, or None if it is refused."""
        request = InitProducerIdRequest[1](transactional_id=name, transaction_timeout_ms=timeout_ms)
        response = self.call(request, InitProducerIdResponse)
        return None if response.error_code else (response.producer_id, response.producer_epoch)

    def write(self, name, topic, producer, sequence=0):
        """The error code for one record, which under KIP-890 joins the transaction of `name`, if there is one."""
        one = batch(b"written", producer=(*producer, sequence), is_transactional=bool(name))
        request = produce_request(topic, one, version=12, transactional_id=name)
        return self.call(request, ProduceResponse).responses[0].partition_responses[0].error_code

    def announce_offsets(self, name, producer):
        """The error code of AddOffsetsToTxn."""
        request = AddOffsetsToTxnRequest[1](
            transactional_id=name, producer_id=producer[0], producer_epoch=producer[1], group_id="group"
        )
        return self.call(request, AddOffsetsToTxnResponse).error_code

    def send_offset(self, name, producer, topic, offset):
        """The error code of TxnOffsetCommit for the first partition."""
        sent = TxnOffsetCommitRequest.TxnOffsetCommitRequestTopic
        partition = sent.TxnOffsetCommitRequestPartition(partition_index=0, committed_offset=offset)
        request = TxnOffsetCommitRequest[1](
            transactional_id=name,
            producer_id=producer[0],
            producer_epoch=producer[1],
            group_id="group",
            topics=[sent(name=topic, partitions=[partition])],
        )
        return self.call(request, TxnOffsetCommitResponse).topics[0].partitions[0].error_code

    def end(self, name, producer, committed):
        """The error code of a single EndTxn."""
        request = EndTxnRequest[3](
            transactional_id=name, producer_id=producer[0], producer_epoch=producer[1], committed=committed
        )
        return self.call(request, EndTxnResponse).error_code

    def fetch(self, topic, offset=0, partition=0, max_bytes=1 << 20):
        asked = FetchRequest.FetchTopic
        partitions = [
            asked.FetchPartition(partition=partition, fetch_offset=offset, partition_max_bytes=max_bytes)
        ]
        topics = [asked(topic=topic, partitions=partitions)]
        request = FetchRequest[5](
            replica_id=-1, max_wait_ms=0, min_bytes=0, max_bytes=max_bytes, isolation_level=0, topics=topics
        )
        return self.call(request, FetchResponse).responses[0].partitions[0]

    def metadata(self, topic):
        topics = [MetadataRequest.MetadataRequestTopic(name=topic)]
        return self.call(
            MetadataRequest[12](topics=topics, allow_auto_topic_creation=False), MetadataResponse
        )

    def topic(self, topic):
        return self.metadata(topic).topics[0]

    def stable_offset(self, group, topic):
        """The error code and the offset that a group's reader of committed records gets for the first partition.

        None if the server closes the connection, because no coordinator has answered.
        """
        topics = [OffsetFetchRequest.OffsetFetchRequestTopic(name=topic, partition_indexes=[0])]
        self.send(OffsetFetchRequest[7](group_id=group, topics=topics, require_stable=True))
        if not (answer := self.read()):
            return None
        response = OffsetFetchResponse.decode(answer, 7, header=True)
        if response.error_code:
            return response.error_code, -1
        (partition,) = response.topics[0].partitions
        return partition.error_code, partition.committed_offset

    def coordinator(self):
        return self.call(FindCoordinatorRequest[1](key="group", key_type=0), FindCoordinatorResponse)


def leader(nodes, topic, partition=0):
    """Waits for a server that serves the partition."""

    def serves(node):
        return node.running and Wire(node).fetch(topic, 0, partition, max_bytes=1).error_code == 0

    return until(lambda: next(filter(serves, nodes), None))


def coordinator(nodes):
    return until(
        lambda: next((n for n in nodes if n.running and Wire(n).coordinator().port == n.kafka), None)
    )
