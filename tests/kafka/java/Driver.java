import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.Future;
import org.apache.kafka.clients.consumer.ConsumerGroupMetadata;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.clients.producer.internals.BuiltInPartitioner;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Kafka's Java client for all tests, in one JVM. A command is a line of words with tabs between them, of which
 * those with "=" are client settings. Its response is a line for each row, and then "ok" or "error" and the causes.
 */
public final class Driver {
    private static final Duration POLL = Duration.ofMillis(50);
    private static final Duration TIMEOUT = Duration.ofSeconds(60);

    private final Map<String, Member> members = new HashMap<>();
    private final List<Future<RecordMetadata>> sent = new ArrayList<>();
    private final Queue<String> events = new ConcurrentLinkedQueue<>();
    private final List<String> rows = new ArrayList<>();
    private KafkaProducer<String, String> producer;

    public static void main(String[] arguments) throws Exception {
        var driver = new Driver();
        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String line; (line = input.readLine()) != null; ) {
            System.out.println(driver.respond(line));
        }
        System.exit(0);
    }

    private String respond(String line) {
        var words = new ArrayList<String>();
        var settings = new HashMap<String, Object>();
        for (var word : line.split("\t")) {
            var pair = word.split("=", 2);
            if (pair.length == 2) {
                settings.put(pair[0], pair[1]);
            } else {
                words.add(word);
            }
        }
        rows.clear();
        try {
            run(words.remove(0), words, settings);
            rows.add("ok");
        } catch (Exception failure) {
            rows.add("error " + causes(failure));
        }
        return String.join("\n", rows);
    }

    private void run(String command, List<String> words, Map<String, Object> settings) throws Exception {
        switch (command) {
            case "producer" -> {
                closeProducer();
                producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
            }
            case "send" -> {
                for (int at = 1; at < words.size(); at += 2) {
                    sent.add(producer.send(new ProducerRecord<>(words.get(0), words.get(at), words.get(at + 1))));
                }
            }
            case "acks" -> {
                for (var ack : sent) {
                    rows.add(ack.get().partition() + "\t" + ack.get().offset());
                }
                sent.clear();
            }
            case "transact" -> producer.initTransactions();
            case "begin" -> {
                sent.clear();
                producer.beginTransaction();
            }
            case "offset" -> sendOffset(words.get(0), words.get(1), Long.parseLong(words.get(2)));
            case "commit" -> producer.commitTransaction();
            case "abort" -> producer.abortTransaction();
            case "partitions" -> {
                int count = Integer.parseInt(words.remove(0));
                for (var key : words) {
                    rows.add("" + BuiltInPartitioner.partitionForKey(key.getBytes(StandardCharsets.UTF_8), count));
                }
            }
            case "read" -> read(words.get(0), settings);
            case "join" -> {
                var member = new Member(words.get(0), words.get(1), settings);
                members.put(member.getName(), member);
                member.start();
            }
            case "leave" -> members.remove(words.get(0)).leave();
            case "events" -> {
                for (String event; (event = events.poll()) != null; ) {
                    rows.add(event);
                }
            }
            case "reset" -> {
                closeProducer();
                for (var member : members.values()) {
                    member.leave();
                }
                members.clear();
                events.clear();
            }
            default -> throw new IllegalArgumentException(command);
        }
    }

    /** Adds an offset of the first partition to the transaction, from outside the group. */
    @SuppressWarnings("removal") // The replacement needs a member of the group.
    private void sendOffset(String group, String topic, long offset) {
        var offsets = Map.of(new TopicPartition(topic, 0), new OffsetAndMetadata(offset));
        producer.sendOffsetsToTransaction(offsets, new ConsumerGroupMetadata(group));
    }

    private void closeProducer() {
        if (producer != null) {
            producer.close(Duration.ZERO);
        }
        producer = null;
        sent.clear();
    }

    /** Reads without a group, until the position in each partition is its end offset. */
    private void read(String topic, Map<String, Object> settings) {
        try (var consumer = consumer(settings)) {
            var partitions =
                    consumer.partitionsFor(topic).stream().map(p -> new TopicPartition(topic, p.partition())).toList();
            consumer.assign(partitions);
            consumer.seekToBeginning(partitions);
            var ends = consumer.endOffsets(partitions);
            long deadline = System.nanoTime() + TIMEOUT.toNanos();
            while (partitions.stream().anyMatch(p -> consumer.position(p) < ends.get(p))) {
                if (System.nanoTime() > deadline) {
                    throw new IllegalStateException("did not reach " + ends);
                }
                consumer.poll(POLL).forEach(record -> rows.add(row(record)));
            }
        }
    }

    private static KafkaConsumer<String, String> consumer(Map<String, Object> settings) {
        settings.putIfAbsent("auto.offset.reset", "earliest");
        settings.putIfAbsent("fetch.max.wait.ms", "100");
        return new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    }

    private static String row(ConsumerRecord<String, String> record) {
        return record.partition() + "\t" + record.offset() + "\t" + record.key() + "\t" + record.value();
    }

    private static String causes(Throwable failure) {
        return failure == null ? "" : failure.toString().replace('\n', ' ') + "; " + causes(failure.getCause());
    }

    /** A consumer in a group. All members report to one queue, which therefore has the order of their events. */
    private final class Member extends Thread implements ConsumerRebalanceListener {
        private final String topic;
        private final Map<String, Object> settings;
        private volatile boolean leaving;

        Member(String name, String topic, Map<String, Object> settings) {
            super(name);
            this.topic = topic;
            this.settings = settings;
        }

        @Override
        public void run() {
            try (var consumer = consumer(settings)) {
                consumer.subscribe(List.of(topic), this);
                while (!leaving) {
                    consumer.poll(POLL).forEach(record -> report("record", row(record)));
                }
            } catch (RuntimeException failure) {
                report("failed", causes(failure));
            }
        }

        void leave() throws InterruptedException {
            leaving = true;
            join();
        }

        private void report(String kind, Object detail) {
            events.add(kind + "\t" + getName() + "\t" + detail);
        }

        @Override
        public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
            partitions.forEach(p -> report("assigned", p.partition()));
        }

        @Override
        public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
            partitions.forEach(p -> report("revoked", p.partition()));
        }

        @Override
        public void onPartitionsLost(Collection<TopicPartition> partitions) {
            partitions.forEach(p -> report("lost", p.partition()));
        }
    }
}
