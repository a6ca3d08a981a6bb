import berth.client.Berth;
import com.microsoft.azure.sdk.iot.service.messaging.IotHubServiceClientProtocol;
import com.microsoft.azure.sdk.iot.service.messaging.Message;
import com.microsoft.azure.sdk.iot.service.messaging.MessagingClient;
import com.microsoft.azure.sdk.iot.service.methods.DirectMethodRequestOptions;
import com.microsoft.azure.sdk.iot.service.methods.DirectMethodsClient;
import com.microsoft.azure.sdk.iot.service.twin.Twin;
import com.microsoft.azure.sdk.iot.service.twin.TwinClient;
import java.util.List;
import java.util.stream.Stream;

/**
 * Calls a device at its current hub. Needs a running {@code berth agent}. Put Berth's jar and
 * com.microsoft.azure.sdk.iot:iot-service-client:2.1.10 with its dependencies in {@code lib}. Berth needs Gson 2.10 or newer.
 *
 * <pre>java -classpath 'lib/*' Service.java DEVICE read|update|method|send</pre>
 *
 * IOTHUB_CONNECTION_STRINGS has one connection string for each hub, separated by spaces.
 */
public final class Service {
    private Service() { }

    public static void main(String[] arguments) throws Exception {
        // The JDK would repeat a call that may have run.
        System.setProperty("sun.net.http.retryPost", "false");
        var berth = new Berth();
        System.out.println(switch (arguments.length == 2 ? arguments[1] : "") {
            case "read" -> "ETag " + berth.withDevice(arguments[0], Service::read, Berth.Option.READ).getETag();
            case "update" -> "ETag " + berth.withDevice(arguments[0], Service::update).getETag();
            case "method" -> "status " + berth.withDevice(arguments[0], Service::ping, Berth.Option.METHOD);
            case "send" -> berth.withDevice(arguments[0], Service::send, Berth.Option.MESSAGE);
            default -> throw new IllegalArgumentException("usage: Service.java DEVICE read|update|method|send");
        });
    }

    private static Twin read(Berth.Location at) throws Exception {
        return new TwinClient(connection(at.hub())).get(at.deviceId());
    }

    private static Twin update(Berth.Location at) throws Exception {
        var patch = new Twin(at.deviceId());
        patch.getTags().put("checked", true);
        return new TwinClient(connection(at.hub())).patch(patch);
    }

    private static int ping(Berth.Location at) throws Exception {
        // By default, the hub would wait 200 s for an offline device.
        var options = DirectMethodRequestOptions.builder().methodConnectTimeoutSeconds(0).methodResponseTimeoutSeconds(10).build();
        return new DirectMethodsClient(connection(at.hub())).invoke(at.deviceId(), "ping", options).getStatus();
    }

    /** A long-running app keeps one open client for each hub. */
    private static String send(Berth.Location at) throws Exception {
        var client = new MessagingClient(connection(at.hub()), IotHubServiceClientProtocol.AMQPS);
        client.open();
        try {
            client.send(at.deviceId(), new Message("hello"), at.timeoutMs().intValue());
            return "sent";
        } finally {
            client.close();
        }
    }

    private static String connection(String hub) {
        return Stream.of(System.getenv().getOrDefault("IOTHUB_CONNECTION_STRINGS", "").split("\\s+"))
                .filter(text -> List.of(text.split(";")).contains("HostName=" + hub)).findFirst()
                .orElseThrow(() -> new IllegalStateException("add " + hub + " to IOTHUB_CONNECTION_STRINGS"));
    }
}
