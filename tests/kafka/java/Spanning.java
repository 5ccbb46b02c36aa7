import io.nats.client.Connection;
import io.nats.client.ConsumerContext;
import io.nats.client.FetchConsumeOptions;
import io.nats.client.FetchConsumer;
import io.nats.client.JetStreamManagement;
import io.nats.client.Message;
import io.nats.client.MessageConsumer;
import io.nats.client.Nats;
import io.nats.client.StreamContext;
import io.nats.client.api.ConsumerConfiguration;
import io.nats.client.api.ConsumerInfo;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.ZonedDateTime;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.LinkedBlockingQueue;

/** Works through a partitioned stream with jnats, and prints each message that it acks: Spanning URL STREAM COUNT. */
public final class Spanning {
  private static final String NAME = "java";

  private Spanning() {}

  public static void main(String[] arguments) throws Exception {
    Connection connection = Nats.connect(arguments[0]);
    try {
      work(connection, arguments[1], Integer.parseInt(arguments[2]));
    } finally {
      connection.close();
    }
  }

  private static void work(Connection connection, String name, int count) throws Exception {
    JetStreamManagement management = connection.jetStreamManagement();
    StreamContext stream = connection.getStreamContext(name);
    ConsumerContext consumer = stream.createOrUpdateConsumer(ConsumerConfiguration.builder().durable(NAME).build());
    require(consumer.getConsumerInfo().getNumPending() == count, "the info counts all partitions");

    List<Message> first = new ArrayList<>();
    FetchConsumer fetch = consumer.fetch(FetchConsumeOptions.builder().maxMessages(count / 2).expiresIn(10_000).build());
    for (Message message = fetch.nextMessage(); message != null; message = fetch.nextMessage()) {
      first.add(message);
    }
    require(first.size() == count / 2, "a fetch gets its batch");
    first.get(0).nak();
    for (Message message : first.subList(1, first.size())) {
      ack(message);
    }

    management.pauseConsumer(name, NAME, ZonedDateTime.now().plusHours(1));
    require(consumer.next(1000) == null, "a paused consumer delivers nothing");
    management.resumeConsumer(name, NAME);

    BlockingQueue<Message> rest = new LinkedBlockingQueue<>();
    MessageConsumer consuming = consumer.consume(rest::add);
    for (int left = count / 2 + 1; left > 0; left--) {
      ack(rest.take());
    }
    consuming.close();
    ConsumerInfo info = consumer.getConsumerInfo();
    require(info.getNumPending() == 0 && info.getNumAckPending() == 0, "nothing is left");

    require(stream.getConsumers().stream().anyMatch(one -> one.getName().equals(NAME)), "the consumer is listed");
    stream.deleteConsumer(NAME);
    require(!stream.getConsumerNames().contains(NAME), "a deleted consumer is not listed");
  }

  private static void ack(Message message) throws Exception {
    message.ackSync(Duration.ofSeconds(10));
    System.out.println(new String(message.getData(), StandardCharsets.UTF_8));
  }

  private static void require(boolean holds, String what) {
    if (!holds) {
      throw new AssertionError(what);
    }
  }
}
