package kafka.api;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import kafka.cluster.Partition;
import kafka.log.LogManager;
import kafka.server.KafkaBroker;
import kafka.server.KafkaConfig;
import kafka.server.ReplicaManager;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.consumer.GroupProtocol;
import org.apache.kafka.common.Endpoint;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.network.ListenerName;
import org.apache.kafka.common.security.auth.SecurityProtocol;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.storage.internals.log.ProducerStateEntry;
import org.apache.kafka.storage.internals.log.ProducerStateManager;
import org.apache.kafka.storage.internals.log.UnifiedLog;
import org.apache.kafka.test.TestUtils;
import org.junit.jupiter.api.TestInfo;
import org.mockito.MockMakers;
import org.mockito.Mockito;
import org.mockito.stubbing.Answer;
import scala.Function0;
import scala.Option;
import scala.collection.mutable.Buffer;
import scala.jdk.javaapi.CollectionConverters;

/**
 * Takes the place of the base class of Kafka's TransactionsTest, which would start brokers in this JVM, so that the published
 * tests run against other servers. What they read from a broker's memory comes from the admin API, and a broker that they kill
 * is paused.
 *
 * <p>Takes a test, and the servers as port:pid. Without arguments, it lists the tests.
 */
public abstract class IntegrationTestHarness {
    private static final String HOST = "127.0.0.1";

    private record Server(int port, String pid) {}

    private static List<Server> servers;
    private static GroupProtocol protocol;
    private static Admin admin;

    private final List<String> topics = new ArrayList<>();

    public static void main(String[] arguments) throws Exception {
        // The servers offer the second transaction protocol, and a client cannot be told to decline it.
        var tests = Stream.of(TransactionsTest.class.getMethods())
                .filter(method -> method.getName().startsWith("test") && !method.getName().endsWith("TV2Disabled"));
        if (arguments.length == 0) {
            tests.map(Method::getName).sorted().forEach(System.out::println);
            return;
        }
        var test = tests.filter(method -> method.getName().equals(arguments[0])).findAny().orElseThrow();
        servers = Stream.of(arguments)
                .skip(1)
                .map(word -> word.split(":"))
                .map(pair -> new Server(Integer.parseInt(pair[0]), pair[1]))
                .toList();
        admin = Admin.create(Map.of("bootstrap.servers", bootstrap()));
        Runtime.getRuntime().addShutdownHook(new Thread(IntegrationTestHarness::resumeAll));
        try {
            for (var each : List.of(GroupProtocol.CLASSIC, GroupProtocol.CONSUMER)) {
                protocol = each;
                run(test);
            }
        } catch (InvocationTargetException failure) {
            failure.getCause().printStackTrace();
            System.exit(1);
        }
        System.exit(0);
    }

    private static void run(Method test) throws Exception {
        IntegrationTestHarness instance = new TransactionsTest();
        var name = protocol.name();
        try {
            instance.setUp(null);
            test.invoke(instance, test.getParameterCount() == 1 ? new Object[] {name} : new Object[] {name, true});
        } finally {
            resumeAll();
            instance.tearDown();
        }
    }

    private static String bootstrap() {
        return String.join(",", servers.stream().map(server -> HOST + ":" + server.port).toList());
    }

    private static void signal(String signal, Server server) {
        try {
            new ProcessBuilder("sh", "-c", "kill -" + signal + " " + server.pid).start().waitFor();
        } catch (Exception failure) {
            throw new IllegalStateException(failure);
        }
    }

    private static void resumeAll() {
        servers.forEach(server -> signal("CONT", server));
    }

    public void setUp(TestInfo info) {}

    public void tearDown() {
        admin.deleteTopics(topics).all().toCompletionStage().toCompletableFuture().join();
    }

    public scala.collection.immutable.Map<Object, Object> createTopic(
            String topic, int partitions, int replicas, Properties config, ListenerName listener, Properties client)
            throws Exception {
        var request = new NewTopic(topic, partitions, (short) replicas).configs(Utils.propsToStringMap(config));
        admin.createTopics(List.of(request)).all().get();
        topics.add(topic);
        var last = new TopicPartition(topic, partitions - 1);
        TestUtils.retryOnExceptionWithTimeout(() -> leaderPort(last));
        return null;
    }

    public void killBroker(int index) {
        signal("STOP", servers.get(index));
    }

    public void restartDeadBrokers(boolean reconfigure) {
        resumeAll();
    }

    public String bootstrapServers(ListenerName listener) {
        return bootstrap();
    }

    public GroupProtocol groupProtocolFromTestParameters() {
        return protocol;
    }

    public void debug(Function0<String> message) {}

    public void error(Function0<String> message) {
        System.err.println(message.apply());
    }

    // Scala's default arguments.

    public ListenerName createTopic$default$5() {
        return null;
    }

    public Properties createTopic$default$6() {
        return null;
    }

    public ListenerName bootstrapServers$default$1() {
        return null;
    }

    public boolean restartDeadBrokers$default$1() {
        return false;
    }

    public Buffer<KafkaBroker> brokers() {
        return CollectionConverters.asScala(
                IntStream.range(0, servers.size()).mapToObj(IntegrationTestHarness::broker).toList());
    }

    private static KafkaBroker broker(int index) {
        int port = servers.get(index).port;
        var listeners = List.of(new Endpoint("PLAINTEXT", SecurityProtocol.PLAINTEXT, HOST, port));
        var config = stub(KafkaConfig.class, Map.of(
                "brokerId", call -> index,
                "effectiveAdvertisedBrokerListeners", call -> CollectionConverters.asScala(listeners)));
        var led = stub(Partition.class, Map.of("leaderLogIfLocal", call -> Option.apply("log")));
        Answer<?> log = call -> Option.apply(log(call.getArgument(0)));
        var replicas = stub(ReplicaManager.class, Map.of(
                "localLog", log,
                "onlinePartition", call -> Option.apply(leaderPort(call.getArgument(0)) == port ? led : null)));
        return stub(KafkaBroker.class, Map.of(
                "boundPort", call -> port,
                "config", call -> config,
                "replicaManager", call -> replicas,
                "logManager", call -> stub(LogManager.class, Map.of("getLog", log))));
    }

    private static int leaderPort(TopicPartition partition) throws Exception {
        var topic = admin.describeTopics(List.of(partition.topic())).allTopicNames().get().get(partition.topic());
        return topic.partitions().get(partition.partition()).leader().port();
    }

    private static UnifiedLog log(TopicPartition partition) {
        var producers = stub(ProducerStateManager.class, Map.of("activeProducers", call -> producers(partition)));
        var earliest = Map.of(partition, OffsetSpec.earliest());
        return stub(UnifiedLog.class, Map.of(
                "producerStateManager", call -> producers,
                "logStartOffset", call -> admin.listOffsets(earliest).partitionResult(partition).get().offset()));
    }

    private static Map<Long, ProducerStateEntry> producers(TopicPartition partition) throws Exception {
        var entries = new HashMap<Long, ProducerStateEntry>();
        for (var state : admin.describeProducers(List.of(partition)).partitionResult(partition).get().activeProducers()) {
            entries.put(state.producerId(), stub(ProducerStateEntry.class, Map.of(
                    "producerId", call -> state.producerId(),
                    "producerEpoch", call -> (short) state.producerEpoch())));
        }
        return entries;
    }

    /** An object that has these answers, by the name of the method. */
    private static <T> T stub(Class<T> type, Map<String, Answer<?>> answers) {
        Answer<?> answer = call -> answers.getOrDefault(call.getMethod().getName(), Mockito.RETURNS_DEFAULTS).answer(call);
        return Mockito.mock(type, Mockito.withSettings().mockMaker(MockMakers.SUBCLASS).defaultAnswer(answer));
    }
}
