import java.util.List;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.kstream.Produced;

/** Counts words, with a repartition topic and a changelog. Takes the input, the output, and settings as name=value. */
public final class WordCount {
    public static void main(String[] arguments) {
        var settings = new Properties();
        for (var setting : List.of(arguments).subList(2, arguments.length)) {
            var pair = setting.split("=", 2);
            settings.put(pair[0], pair[1]);
        }
        var text = Serdes.String();
        var builder = new StreamsBuilder();
        builder.stream(arguments[0], Consumed.with(text, text))
                .flatMapValues(line -> List.of(line.split(" ")))
                .groupBy((key, word) -> word, Grouped.with("words", text, text))
                .count(Materialized.as("counts"))
                .toStream()
                .mapValues(count -> count.toString())
                .to(arguments[1], Produced.with(text, text));
        var streams = new KafkaStreams(builder.build(), settings);
        Runtime.getRuntime().addShutdownHook(new Thread(streams::close));
        streams.start();
    }
}
