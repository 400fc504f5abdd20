import java.time.Duration;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRebalanceListener;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.SubscriptionPattern;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Reads a topic in the group of the same name until it gets input, and prints each event. The property `protocol` sets
 * group.protocol, and `pattern` subscribes by a pattern instead.
 */
public class GroupMember implements ConsumerRebalanceListener {
    public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
        partitions.forEach(each -> System.out.print("java assigned " + each.partition() + "\n"));
    }

    public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
        partitions.forEach(each -> System.out.print("java revoked " + each.partition() + "\n"));
    }

    public void onPartitionsLost(Collection<TopicPartition> partitions) {
        partitions.forEach(each -> System.out.print("java lost " + each.partition() + "\n"));
    }

    public static void main(String[] arguments) throws Exception {
        Map<String, Object> settings = Map.of(
                "bootstrap.servers", arguments[0], "group.id", arguments[1],
                "group.protocol", System.getProperty("protocol", "consumer"),
                "auto.offset.reset", "earliest", "enable.metrics.push", false);
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            if (System.getProperty("pattern") == null) {
                consumer.subscribe(List.of(arguments[1]), new GroupMember());
            } else {
                consumer.subscribe(new SubscriptionPattern(System.getProperty("pattern")), new GroupMember());
            }
            while (System.in.available() == 0) {
                consumer.poll(Duration.ofMillis(100)).forEach(each -> System.out.print("java read " + each.value() + "\n"));
            }
        }
    }
}
