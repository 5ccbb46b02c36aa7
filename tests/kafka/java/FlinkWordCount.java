import java.util.HashMap;
import java.util.List;
import java.util.Properties;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SerializationSchema;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.api.common.typeinfo.Types;
import org.apache.flink.api.java.tuple.Tuple2;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.util.Collector;

/**
 * Writes a word's new count at each of its occurrences, with an exactly-once sink. Flink runs in this JVM. Takes the input, the
 * output, the servers, how the sink names its transactions, and Flink's settings as name=value.
 */
public final class FlinkWordCount {
    private record Field(int index) implements SerializationSchema<Tuple2<String, Integer>> {
        @Override
        public byte[] serialize(Tuple2<String, Integer> count) {
            return count.getField(index).toString().getBytes();
        }
    }

    public static void main(String[] arguments) throws Exception {
        var settings = new HashMap<String, String>();
        for (var setting : List.of(arguments).subList(4, arguments.length)) {
            var pair = setting.split("=", 2);
            settings.put(pair[0], pair[1]);
        }
        var source = KafkaSource.<String>builder()
                .setBootstrapServers(arguments[2])
                .setTopics(arguments[0])
                .setValueOnlyDeserializer(new SimpleStringSchema())
                .build();
        var producer = new Properties();
        // Flink's default of an hour exceeds the default maximum, in Kafka too.
        producer.put("transaction.timeout.ms", "600000");
        var sink = KafkaSink.<Tuple2<String, Integer>>builder()
                .setBootstrapServers(arguments[2])
                .setKafkaProducerConfig(producer)
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
                .setTransactionalIdPrefix(arguments[1])
                .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(arguments[3]))
                .setRecordSerializer(KafkaRecordSerializationSchema.<Tuple2<String, Integer>>builder()
                        .setTopic(arguments[1])
                        .setKeySerializationSchema(new Field(0))
                        .setValueSerializationSchema(new Field(1))
                        .build())
                .build();
        var flink = StreamExecutionEnvironment.createLocalEnvironment(2, Configuration.fromMap(settings));
        flink.fromSource(source, WatermarkStrategy.noWatermarks(), "lines")
                .flatMap((String line, Collector<Tuple2<String, Integer>> words) -> {
                    for (var word : line.split(" ")) {
                        words.collect(Tuple2.of(word, 1));
                    }
                })
                .returns(Types.TUPLE(Types.STRING, Types.INT))
                .keyBy(count -> count.f0)
                .sum(1)
                .sinkTo(sink);
        flink.execute();
    }
}
