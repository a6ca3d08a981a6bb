import berth.client.Berth;
import berth.client.Berth.BerthException;
import com.google.gson.FieldNamingPolicy;
import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonParser;
import com.microsoft.azure.sdk.iot.service.exceptions.IotHubException;
import com.microsoft.azure.sdk.iot.service.exceptions.IotHubNotFoundException;
import java.net.URI;
import java.net.URLEncoder;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.time.Duration;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Scanner;
import java.util.stream.Stream;

/**
 * Runs the requests of tests/clients/apps.py with the Java client. It calls the emulated hubs over plain HTTP,
 * and fails as Azure's SDK does. A twin read stands in for a send.
 */
public final class App {
    private static final Gson GSON = new GsonBuilder().setFieldNamingPolicy(FieldNamingPolicy.LOWER_CASE_WITH_UNDERSCORES).create();
    private static final Berth BERTH = new Berth();
    private static final HttpClient HUBS =
            HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).proxy(HttpClient.Builder.NO_PROXY).build();
    private static volatile Stream<Berth.Change> watch = Stream.empty();
    private static volatile Iterator<Berth.Change> changes;

    private record Request(int id, String op, int timeoutMs, String agent, String device, List<String> devices, String trace, String action,
            int hubPort, boolean repeatable, boolean onlyReads, Map<String, String> labels, String after, boolean initial, String hub,
            String kind, boolean acceptLoss) { }

    private App() { }

    public static void main(String[] arguments) {
        var input = new Scanner(System.in, StandardCharsets.UTF_8);
        while (input.hasNextLine()) {
            var request = GSON.fromJson(input.nextLine(), Request.class);
            new Thread(() -> System.out.println(GSON.toJson(respond(request)))).start();
        }
        System.exit(0);
    }

    private static IotHubException toSdkError(String action, int status, String body) {
        if ("send".equals(action)) {
            return status == 404 ? new IotHubNotFoundException(0, "The device is not registered.")
                    : new IotHubException(0, "com.microsoft:device-container-throttled:Try again later.");
        }
        var outer = JsonParser.parseString(body).getAsJsonObject();
        String message = outer.has("Message") ? outer.get("Message").getAsString() : body;
        int code = message.startsWith("{") ? JsonParser.parseString(message).getAsJsonObject().get("errorCode").getAsInt() : status;
        return status == 404 ? new IotHubNotFoundException(code, message) : new IotHubException(code, message);
    }

    private static String callHub(Request request, Berth.Location at) throws Exception {
        var trace = Files.writeString(Path.of(request.trace()), at.hub() + "\n", StandardOpenOption.APPEND);
        var hold = Path.of(trace + ".hold" + Files.readAllLines(trace).size());
        while (Files.exists(hold)) {
            Thread.sleep(50);
        }
        String twin = "http://" + at.hub() + ":" + request.hubPort() + "/twins/" + URLEncoder.encode(at.deviceId(), StandardCharsets.UTF_8);
        boolean isMethod = "method".equals(request.action());
        var call = HttpRequest.newBuilder(URI.create(twin + (isMethod ? "/methods" : "") + "?api-version=2021-04-12"))
                .header("Authorization", "Bearer emulated-access-token").timeout(Duration.ofMillis(at.timeoutMs()));
        if ("update".equals(request.action())) {
            call.header("Content-Type", "application/json").method("PATCH", HttpRequest.BodyPublishers.ofString("{\"tags\":{\"a\":1}}"));
        } else if (isMethod) {
            var method = Map.of("methodName", "echo", "payload", at.deviceId(), "responseTimeoutInSeconds", 5);
            call.header("Content-Type", "application/json").POST(HttpRequest.BodyPublishers.ofString(GSON.toJson(method)));
        }
        var response = HUBS.send(call.build(), HttpResponse.BodyHandlers.ofString());
        if (response.statusCode() != 200) {
            throw toSdkError(request.action(), response.statusCode(), response.body());
        }
        return JsonParser.parseString(response.body()).getAsJsonObject().get(isMethod ? "payload" : "deviceId").getAsString();
    }

    private static Object run(Request request) throws Exception {
        var client = (request.agent() == null ? BERTH : new Berth(request.agent())).withTimeout(Duration.ofMillis(request.timeoutMs()));
        var options = Stream.of(Berth.Option.values())
                .filter(option -> switch (option) {
                    case REPEATABLE -> request.repeatable();
                    case ONLY_READS -> request.onlyReads();
                    case ACCEPT_LOSS -> request.acceptLoss();
                    default -> option.name().equalsIgnoreCase(request.kind());
                });
        return switch (request.op()) {
            case "lookup" -> client.lookup(request.device());
            case "lookup_many" -> client.lookupMany(request.devices());
            case "with_device" -> client.withDevice(request.device(), at -> callHub(request, at), options.toArray(Berth.Option[]::new));
            case "watch" -> startWatch(client, request);
            default -> changes.next();
        };
    }

    private static Berth.Change startWatch(Berth client, Request request) {
        var options = new Berth.WatchOptions();
        Stream.ofNullable(request.devices()).forEach(options::devices);
        Stream.ofNullable(request.hub()).forEach(options::hub);
        Objects.requireNonNullElse(request.labels(), Map.<String, String>of()).forEach(options::label);
        Stream.ofNullable(request.after()).forEach(options::after);
        watch.close();
        watch = client.watch(request.initial() ? options.initial() : options);
        changes = watch.iterator();
        return changes.next();
    }

    private static Map<String, Object> respond(Request request) {
        try {
            return Map.of("id", request.id(), "result", run(request));
        } catch (BerthException error) {
            var fields = Map.of("reason", error.reason(), "retryable", error.retryable(), "message", error.getMessage());
            return Map.of("id", request.id(), "error", fields);
        } catch (Exception error) {
            int code = error instanceof IotHubException ? ((IotHubException) error).getErrorCode() : 0;
            int status = code < 1000 ? code : code / 1000;
            boolean isFinal = Stream.of(error.getSuppressed()).noneMatch(BerthException.class::isInstance);
            return Map.of("id", request.id(), "error", Map.of("hub_status", status, "is_final", isFinal, "message", error.toString()));
        }
    }
}
