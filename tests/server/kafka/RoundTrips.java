import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** For each topic and value on standard input, sends the value and prints the records that arrive until it does. */
public class RoundTrips {
    public static void main(String[] arguments) throws Exception {
        Map<String, Object> settings = new HashMap<>(Map.of(
                "bootstrap.servers", arguments[0], "auto.offset.reset", "earliest", "enable.auto.commit", false,
                "metadata.max.age.ms", arguments[1], "allow.auto.create.topics", false, "enable.metrics.push", false));
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
                var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.assign(List.of(new TopicPartition("t", 0), new TopicPartition("u", 0)));
            for (var input = new Scanner(System.in); input.hasNext(); ) {
                String topic = input.next(), value = input.next();
                producer.send(new ProducerRecord<>(topic, value)).get();
                var read = new ArrayList<String>();
                long deadline = System.currentTimeMillis() + 90_000;
                while (!read.contains(topic + ":" + value) && System.currentTimeMillis() < deadline) {
                    consumer.poll(Duration.ofMillis(100)).forEach(each -> read.add(each.topic() + ":" + each.value()));
                }
                System.out.println(String.join(" ", read));
            }
        }
    }
}
