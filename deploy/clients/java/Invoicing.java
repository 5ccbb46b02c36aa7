import io.nats.client.Connection;
import io.nats.client.ConsumeOptions;
import io.nats.client.ConsumerContext;
import io.nats.client.Message;
import io.nats.client.Nats;
import io.nats.client.Options;
import io.nats.client.api.ConsumerConfiguration;
import io.nats.client.api.StreamConfiguration;
import java.nio.charset.StandardCharsets;
import java.time.Duration;

/** The shop's worker in Java, which writes an invoice for each order. */
public final class Invoicing {
  private Invoicing() {}

  public static void main(String[] arguments) throws Exception {
    int replicas = Integer.parseInt(System.getenv().getOrDefault("SHOP_REPLICAS", "3"));
    String servers = System.getenv().getOrDefault("NATS_URL", "nats://127.0.0.1:4222");
    Options.Builder options = Options.builder().server(servers).maxReconnects(-1);
    ConsumeOptions.Builder pulls = ConsumeOptions.builder();
    if (System.getenv("SHOP_SHORT_WAITS") != null) {
      options.pingInterval(Duration.ofSeconds(2)); // A server that loses power closes no connection.
      pulls.expiresIn(2000); // The library notices a lost pull only by its missing heartbeats.
    }
    // On a busy machine, the first TLS handshake of a JVM can take longer than the timeout of 2 s.
    Connection nc = Nats.connectReconnectOnConnect(options.build());
    try {
      nc.jetStreamManagement()
          .addStream(StreamConfiguration.builder().name("ORDERS").subjects("orders.>").replicas(replicas).build());
      ConsumerContext invoicing = nc.getStreamContext("ORDERS")
          .createOrUpdateConsumer(ConsumerConfiguration.builder().durable("invoicing").build());
      invoicing.consume(pulls.build(), Invoicing::invoice);
      Thread.currentThread().join();
    } finally {
      nc.close();
    }
  }

  private static void invoice(Message message) {
    System.out.println("invoiced " + new String(message.getData(), StandardCharsets.UTF_8));
    message.ack();
  }
}
