package berth.client;

import com.google.gson.FieldNamingPolicy;
import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import com.google.gson.JsonArray;
import com.google.gson.JsonObject;
import com.google.gson.JsonParseException;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStream;
import java.io.InputStreamReader;
import java.lang.System.Logger.Level;
import java.net.ConnectException;
import java.net.URI;
import java.net.URLEncoder;
import java.net.UnknownHostException;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.Function;
import java.util.function.LongFunction;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/**
 * Finds the IoT hub of a device through a local {@code berth agent}. Share one client in a process.
 * An interrupt ends a call with a {@link CancellationException}, and stays set. To end a watch, close its stream.
 */
public final class Berth {
    private static final int BATCH_MAX = 10_000;
    private static final int BODY_MAX = 16_384;
    private static final int URL_MAX = 65_534;
    // A healthy watch has an event every 5 seconds.
    private static final int SILENCE_MAX_MS = 15_000;
    private static final System.Logger LOG = System.getLogger("berth.client");
    // Escapes for HTML could make 10,000 IDs too large for a request.
    private static final Gson GSON =
            new GsonBuilder().disableHtmlEscaping().setFieldNamingPolicy(FieldNamingPolicy.LOWER_CASE_WITH_UNDERSCORES).create();

    private final HttpClient http;
    private final String agent;
    private final Duration timeout;
    private final Function<Exception, HubFailure> classify;

    /** An error from Berth. */
    public static final class BerthException extends RuntimeException {
        private static final long serialVersionUID = 1;
        private final int status;
        private final String reason;
        private final Long retryAfterMs;

        private BerthException(Problem problem) {
            super(problem.reason() + ": " + problem.detail());
            status = problem.status();
            reason = problem.reason();
            retryAfterMs = problem.retryAfterMs();
        }

        /** Returns an HTTP status. */
        public int status() { return status; }

        /** Returns a stable identifier, such as DEVICE_UNKNOWN. */
        public String reason() { return reason; }

        /** Returns true if the same call may succeed later. */
        public boolean retryable() { return status == 429 || status == 503; }

        /** Returns the suggested delay before a retry, or null. */
        public Long retryAfterMs() { return retryAfterMs; }
    }

    /** A result of a batch: a {@link Location} or a {@link NoHub}. */
    public interface Row {
        String deviceId();

        String status();
    }

    /**
     * A device's hub. Any source other than LINEARIZABLE may be out of date. {@code move} and
     * {@code ageMs} can be null. In {@code withDevice}, {@code timeoutMs} is the time that the attempt may take.
     * {@code doubt} is null, or says why this hub could lose a write: SWITCHED, RETURNING or SEEN_ELSEWHERE.
     */
    public record Location(String deviceId, String hub, String stamp, String status, long epoch, long revision,
            String hubState, Move move, String source, Long ageMs, Long timeoutMs, String doubt) implements Row { }

    /** A device without a hub. Unless the result is confirmed, it may have one by now. */
    public record NoHub(String deviceId, String status, boolean confirmed) implements Row { }

    /** A device's move within a migration. */
    public record Move(String migration, String from, String to, String phase) { }

    /** A device before or after a change. */
    public record DeviceState(String hub, String stamp, String status, String scope, Map<String, String> labels) { }

    /** An event of a watch. Only the type "device" has a device. Resume after the last token or initial token. */
    public record Change(String type, long revision, String time, String actor, String reason, String migration, String deviceId,
            Long epoch, DeviceState before, DeviceState after, boolean initial, String token, String initialToken) { }

    /** How a hub call failed. */
    public record HubFailure(Integer code, Integer status, String body, Long retryAfterMs, Boolean unreached) {
        /** No connection was made, so nothing was sent. */
        public static final HubFailure UNREACHED = new HubFailure(null, null, null, null, true);

        /** Describes an IoT Hub error code, such as 404001. */
        public static HubFailure code(int code) { return new HubFailure(code, null, null, null, null); }

        /** Describes the hub's HTTP response. */
        public static HubFailure response(int status, String body) {
            return new HubFailure(null, status, body.substring(0, Math.min(body.length(), BODY_MAX)), null, null);
        }

        /** Adds the delay that the hub requested. */
        public HubFailure retryAfter(Duration delay) { return new HubFailure(code, status, body, delay.toMillis(), unreached); }
    }

    /** One hub call. It cannot be interrupted at the timeout, so pass {@link Location#timeoutMs} to the call. */
    @FunctionalInterface
    public interface Operation<T, E extends Exception> {
        T run(Location at) throws E;
    }

    /** What an operation does, and what {@code withDevice} may do with it. Without a kind, it is a write. */
    public enum Option {
        /** Allows a retry after an unknown outcome. */
        REPEATABLE(null),
        /** Equals {@link #READ}. */
        ONLY_READS("read"),
        /** Reads a twin or an identity. It may also run at the device's previous hub. */
        READ("read"),
        /** Invokes a direct method. */
        METHOD("method"),
        /** Sends a cloud-to-device message. It waits like a write. */
        MESSAGE("message"),
        /** Changes what the hub stores. It waits while the hub could lose it, and fails with DEVICE_UNVERIFIED. */
        WRITE("write"),
        /** Lets a write or a message run wherever a method would. The device may then never get it. */
        ACCEPT_LOSS(null);

        private final String kind;

        Option(String kind) { this.kind = kind; }
    }

    /** Filters a watch and sets its start. The default start is the first read of the stream. */
    public static final class WatchOptions {
        private String filter = "";
        private String start = "";
        private List<String> devices;

        public WatchOptions hub(String hub) { return add("hub", hub); }

        public WatchOptions stamp(String stamp) { return add("stamp", stamp); }

        public WatchOptions scope(String scope) { return add("scope", scope); }

        /** Adds a status. A change must match one of them. */
        public WatchOptions status(String status) { return add("status", status); }

        /** Adds a label. A change must match all of them. */
        public WatchOptions label(String key, String value) { return add("label", key + "=" + value); }

        /** Adds a device. A change must match one of them. */
        public WatchOptions device(String deviceId) { return devices(List.of(deviceId)); }

        /** Adds up to 10,000 devices. If the list stays empty, the watch fails instead of matching every device. */
        public WatchOptions devices(Collection<String> deviceIds) {
            devices = Objects.requireNonNullElseGet(devices, ArrayList::new);
            devices.addAll(deviceIds);
            return this;
        }

        /** Starts after a token, a revision, a time or an age. */
        public WatchOptions after(String position) {
            start += "&after=" + encode(position);
            return this;
        }

        /** Lists the matching devices first. */
        public WatchOptions initial() {
            start += "&initial=true";
            return this;
        }

        private WatchOptions add(String key, String value) {
            filter += "&" + key + "=" + encode(value);
            return this;
        }
    }

    private record Problem(int status, String reason, String detail, Long retryAfterMs) { }

    private record Step(String attempt, boolean previousHub) { }

    private record Retry(String attempt, Object failure, boolean repeatable, boolean onlyReads, long timeoutMs) { }

    private record Request(String path, Object body) { }

    /** Uses the agent at BERTH_AGENT or 127.0.0.1:7450, and a timeout of 30 seconds. */
    public Berth() {
        this(System.getenv("BERTH_AGENT"));
    }

    /** Uses the agent at HOST:PORT. */
    public Berth(String agent) {
        this(HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).proxy(HttpClient.Builder.NO_PROXY).build(),
                agent == null || agent.isEmpty() ? "127.0.0.1:7450" : agent, Duration.ofSeconds(30), error -> null);
    }

    private Berth(HttpClient http, String agent, Duration timeout, Function<Exception, HubFailure> classify) {
        var address = Pattern.compile("(?:http://)?([^/\\s]+:\\d+)/?").matcher(agent);
        if (!address.matches()) {
            throw new IllegalArgumentException("the agent's address `" + agent + "` is not HOST:PORT; check BERTH_AGENT");
        }
        this.http = http;
        this.agent = address.group(1);
        this.timeout = timeout;
        this.classify = classify;
    }

    /** Returns a client with another timeout and the same connections. */
    public Berth withTimeout(Duration limit) { return new Berth(http, agent, limit, classify); }

    /** Returns a client that describes an operation's errors with this function. Errors of Azure's SDK need none. */
    public Berth withClassify(Function<Exception, HubFailure> function) { return new Berth(http, agent, timeout, function); }

    /** Returns the device's hub. Throws {@link BerthException} if it has none. */
    public Location lookup(String deviceId) {
        return call(ms -> new Request("/v1/lookup/" + encode(deviceId), null), deadline(), Location.class, false);
    }

    /** Returns one row for each ID, in order. */
    public List<Row> lookupMany(List<String> deviceIds) {
        long deadline = deadline();
        var rows = new ArrayList<Row>();
        for (int start = 0; start < deviceIds.size(); start += BATCH_MAX) {
            var body = Map.of("device_ids", new ArrayList<>(deviceIds.subList(start, Math.min(start + BATCH_MAX, deviceIds.size()))));
            for (var row : call(ms -> new Request("/v1/lookup", body), deadline, JsonArray.class, false)) {
                Class<? extends Row> type = row.getAsJsonObject().get("hub").isJsonNull() ? NoHub.class : Location.class;
                rows.add(GSON.fromJson(row, type));
            }
        }
        return rows;
    }

    /**
     * Runs one hub call at the device's hub, and again if that is safe. Throws its last error when retries end.
     * An error with a suppressed {@link BerthException} may be temporary, and does not prove that the device is gone.
     */
    @SuppressWarnings("unchecked") // The operation throws only E and unchecked exceptions.
    public <T, E extends Exception> T withDevice(String deviceId, Operation<T, E> operation, Option... options) throws E {
        long deadline = deadline();
        boolean repeatable = List.of(options).contains(Option.REPEATABLE);
        boolean onlyReads = List.of(options).contains(Option.ONLY_READS);
        String stated = kindQuery(List.of(options));
        var next = call(ms -> new Request("/v1/lookup/" + encode(deviceId) + "?timeout_ms=" + ms + stated, null),
                deadline, JsonObject.class, false);
        Exception last = null;
        while (true) {
            var step = GSON.fromJson(next, Step.class);
            if (!step.previousHub()) {
                next.addProperty("timeout_ms", msUntil(deadline));
            }
            try {
                return operation.run(GSON.fromJson(next, Location.class));
            } catch (Exception error) {
                if (error instanceof InterruptedException || Thread.currentThread().isInterrupted()) {
                    throw error;
                }
                boolean hadTime = msUntil(deadline) > 10;
                last = step.previousHub() ? last : error;
                Object failure = Objects.requireNonNullElse(describe(error), new JsonObject());
                try {
                    next = call(ms -> new Request("/v1/retry", new Retry(step.attempt(), failure, repeatable, onlyReads, ms)),
                            deadline, JsonObject.class, true);
                } catch (BerthException refusal) {
                    if (!hadTime && "AGENT_UNAVAILABLE".equals(refusal.reason())) {
                        String detail = "no time was left to report the error; try again";
                        last.addSuppressed(new BerthException(new Problem(504, "DEADLINE_EXCEEDED", detail, null)));
                    } else if (!"RETRIES_ENDED".equals(refusal.reason()) || refusal.retryAfterMs() != null) {
                        last.addSuppressed(refusal);
                    }
                    throw (E) last;
                }
                LOG.log(Level.INFO, "retrying device `{0}` at `{1}` after {2}",
                        deviceId, next.get("hub").getAsString(), last.getClass().getSimpleName());
            }
        }
    }

    private static String kindQuery(List<Option> options) {
        var kinds = options.stream().map(option -> option.kind).filter(Objects::nonNull).distinct().toList();
        if (kinds.size() > 1) {
            throw new IllegalArgumentException("one of the options " + options + " contradicts the kind of another; state one kind");
        }
        return (kinds.isEmpty() ? "" : "&kind=" + kinds.get(0)) + (options.contains(Option.ACCEPT_LOSS) ? "&accept_loss=true" : "");
    }

    /** Asks {@code classify}, and then recognizes the errors of Azure's SDK without importing it. */
    private HubFailure describe(Exception error) {
        var given = classify.apply(error);
        // The SDK's own codes, such as 0 and 404, do not indicate the outcome.
        if (given != null && (given.code() == null || given.status() != null || given.code() >= 400_000)) {
            return given;
        }
        if (!error.getClass().getName().startsWith("com.microsoft.azure.sdk.iot.")) {
            return error instanceof ConnectException || error instanceof UnknownHostException ? HubFailure.UNREACHED : null;
        }
        int code;
        try {
            code = (int) error.getClass().getMethod("getErrorCode").invoke(error);
        } catch (ReflectiveOperationException | ClassCastException other) {
            return null;
        }
        String message = Objects.toString(error.getMessage(), "");
        if (code >= 400_000) {
            return HubFailure.code(code);
        }
        // For twins and identities, the code is the HTTP status, and the message comes from the body.
        if (code >= 400 && code < 600) {
            return HubFailure.response(code, GSON.toJson(Map.of("Message", message)));
        }
        // A rejected message has no code.
        return switch (error.getClass().getSimpleName()) {
            case "IotHubUnauthorizedException" -> HubFailure.code(401_002);
            case "IotHubDeviceMaximumQueueDepthExceededException" -> HubFailure.code(403_004);
            case "IotHubNotFoundException" -> HubFailure.code(404_001);
            case "IotHubMessageTooLargeException" -> HubFailure.code(413_001);
            default -> message.startsWith("com.microsoft:device-container-throttled") ? HubFailure.response(429, message) : null;
        };
    }

    /** Streams matching changes until it is closed. It resumes without a gap, but can repeat events since the last token. */
    public Stream<Change> watch(WatchOptions options) {
        var watch = new Watch(options);
        return Stream.generate(watch::next).takeWhile(Objects::nonNull).onClose(watch::close);
    }

    private final class Watch {
        private final String filter;
        private final Object devices;
        private String start;
        private BufferedReader lines;
        // Another thread may close the stream.
        private volatile InputStream body = InputStream.nullInputStream();
        private volatile boolean closed;

        Watch(WatchOptions options) {
            filter = options.filter;
            devices = options.devices == null ? null : Map.of("device_ids", new ArrayList<>(options.devices));
            start = options.start;
        }

        Change next() {
            while (!closed) {
                if (lines == null) {
                    var request = new Request("/v1/watch?" + (filter + start).replaceFirst("^&", ""), devices);
                    body = call(ms -> request, deadline(), InputStream.class, true);
                    lines = new BufferedReader(new InputStreamReader(body, StandardCharsets.UTF_8));
                    continue;
                }
                String line = readLine();
                var change = GSON.fromJson(line, Change.class);
                if (change != null && change.type() != null) {
                    String position = change.token() == null ? change.initialToken() : change.token();
                    start = position == null ? start : "&after=" + encode(position);
                    return change;
                }
                disconnect(body);
                lines = null;
                var error = change == null ? null : new BerthException(GSON.fromJson(line, Problem.class));
                if (error != null && !error.retryable()) {
                    throw error;
                }
                if (!closed) {
                    LOG.log(Level.INFO, "reconnecting the watch");
                    sleep(100);
                }
            }
            disconnect(body);
            return null;
        }

        void close() {
            closed = true;
            disconnect(body);
        }

        private String readLine() {
            var timer = closeAfter(body, SILENCE_MAX_MS);
            try {
                return lines.readLine();
            } catch (IOException broken) {
                return null;
            } finally {
                timer.complete(null);
            }
        }
    }

    /** Repeats a request until the agent answers. All routes are safe to repeat. {@code patient} also waits out a 503. */
    private <T> T call(LongFunction<Request> build, long deadline, Class<T> type, boolean patient) {
        BerthException last = null;
        for (long pause = 0; ; pause = Math.min(2 * pause + 10, 500)) {
            long ms = msUntil(deadline);
            BerthException error;
            try {
                return send(build.apply(ms), deadline, type);
            } catch (BerthException problem) {
                if (!(patient ? problem.retryable() : "OVERLOADED".equals(problem.reason()))) {
                    throw problem;
                }
                error = problem;
            } catch (JsonParseException invalid) {
                throw new BerthException(new Problem(502, "INVALID_RESPONSE", agent + " is no Berth agent; check BERTH_AGENT", null));
            } catch (IOException cause) {
                String detail = "no response from " + agent + " (" + cause + "); check that `berth agent` runs there";
                error = new BerthException(new Problem(503, "AGENT_UNAVAILABLE", detail, null));
            } catch (InterruptedException interrupt) {
                throw cancelled();
            }
            // A try just before the deadline says less than the agent's earlier error.
            last = last == null || "AGENT_UNAVAILABLE".equals(last.reason()) || ms > 1000 ? error : last;
            if (msUntil(deadline) <= pause + 1) {
                throw last;
            }
            // The first failure is often only a closed idle connection.
            LOG.log(pause == 10 ? Level.WARNING : Level.DEBUG, "retrying after {0}", error.getMessage());
            sleep(pause);
        }
    }

    private <T> T send(Request request, long deadline, Class<T> type) throws IOException, InterruptedException {
        if (request.path().length() > URL_MAX) {
            String detail = "the URL has " + request.path().length() + " bytes, and the limit is " + URL_MAX;
            throw new BerthException(new Problem(414, "INVALID_ARGUMENT", detail + "; shorten the device ID or the filter", null));
        }
        var builder = HttpRequest.newBuilder(URI.create("http://" + agent + request.path()));
        if (request.body() != null) {
            builder.header("Content-Type", "application/json").POST(HttpRequest.BodyPublishers.ofString(GSON.toJson(request.body())));
        }
        long ms = msUntil(deadline);
        builder.header("Berth-Timeout-Ms", Long.toString(ms));
        var response = type == InputStream.class ? openStream(builder.build(), ms)
                : http.send(builder.timeout(Duration.ofMillis(ms)).build(), HttpResponse.BodyHandlers.ofInputStream());
        if (response.statusCode() == 200 && type == InputStream.class) {
            return type.cast(response.body());
        }
        var timer = closeAfter(response.body(), Math.max(msUntil(deadline), 100));
        try (var body = response.body()) {
            var text = new String(body.readAllBytes(), StandardCharsets.UTF_8);
            if (response.statusCode() == 200 && !text.isBlank()) {
                return GSON.fromJson(text, type);
            }
            var problem = GSON.fromJson(text, Problem.class);
            if (problem == null || problem.reason() == null) {
                throw new JsonParseException("no reason");
            }
            String detail = problem.detail();
            if (text.contains("unknown field `timeout_ms`")) {
                detail = agent + " is a node, not an agent; start `berth agent` and use its address";
            } else if ("TLS_REQUIRED".equals(problem.reason())) {
                detail += " for `berth agent`, and check that " + agent + " is the agent, not a node";
            }
            throw new BerthException(new Problem(problem.status(), problem.reason(), detail, problem.retryAfterMs()));
        } finally {
            timer.complete(null);
        }
    }

    /** Limits only the wait for the headers. In newer JDKs, a request's own timeout also ends its body. */
    private HttpResponse<InputStream> openStream(HttpRequest request, long ms) throws IOException, InterruptedException {
        var response = http.sendAsync(request, HttpResponse.BodyHandlers.ofInputStream());
        try {
            return response.get(ms, TimeUnit.MILLISECONDS);
        } catch (ExecutionException | TimeoutException failed) {
            throw new IOException(Objects.requireNonNullElse(failed.getCause(), failed));
        } finally {
            if (!response.isDone()) {
                response.cancel(true);
            }
        }
    }

    /** Ends a blocked read, unless the caller completes the result in time. */
    private static CompletableFuture<InputStream> closeAfter(InputStream body, long ms) {
        var timer = new CompletableFuture<InputStream>().completeOnTimeout(body, ms, TimeUnit.MILLISECONDS);
        timer.thenAccept(Berth::disconnect);
        return timer;
    }

    private static void disconnect(InputStream body) {
        try {
            if (body != null) {
                body.close();
            }
        } catch (IOException ignored) {
            // The connection is no longer needed.
        }
    }

    private long deadline() { return System.nanoTime() + timeout.toNanos(); }

    private static long msUntil(long deadline) { return Math.max(1, Math.min((deadline - System.nanoTime()) / 1_000_000, 1L << 31)); }

    /** In a path, a plus is part of a valid ID, so a space must not become one. */
    private static String encode(String text) { return URLEncoder.encode(text, StandardCharsets.UTF_8).replace("+", "%20"); }

    private static void sleep(long ms) {
        try {
            Thread.sleep(ms);
        } catch (InterruptedException interrupt) {
            throw cancelled();
        }
    }

    private static CancellationException cancelled() {
        Thread.currentThread().interrupt();
        return new CancellationException("the thread was interrupted");
    }
}
