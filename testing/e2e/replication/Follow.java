// Runs Debezium's embedded engine, and prints each event as a line of JSON.
// Usage: java Follow.java PROPERTIES LIMIT. After LIMIT events, it stores their offset and exits.

import io.debezium.engine.ChangeEvent;
import io.debezium.engine.DebeziumEngine;
import io.debezium.engine.format.Json;
import java.io.FileReader;
import java.util.Properties;

public class Follow {
    static int count;

    public static void main(String[] arguments) throws Exception {
        var properties = new Properties();
        properties.load(new FileReader(arguments[0]));
        int limit = Integer.parseInt(arguments[1]);
        DebeziumEngine.ChangeConsumer<ChangeEvent<String, String>> consumer = (events, committer) -> {
            for (var event : events) {
                System.out.println("event " + event.value());
                committer.markProcessed(event);
                if (++count == limit) {
                    committer.markBatchFinished();
                    Runtime.getRuntime().halt(0);
                }
            }
            committer.markBatchFinished();
        };
        DebeziumEngine.create(Json.class).using(properties).notifying(consumer).build().run();
    }
}
