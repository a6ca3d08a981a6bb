#nullable enable

using System;
using System.Collections.Generic;
using System.Diagnostics.Tracing;
using System.Globalization;
using System.IO;
using System.Linq;
using System.Net.Http;
using System.Net.Sockets;
using System.Runtime.CompilerServices;
using System.Runtime.ExceptionServices;
using System.Text;
using System.Text.Encodings.Web;
using System.Text.Json;
using System.Text.Json.Serialization;
using System.Text.RegularExpressions;
using System.Threading;
using System.Threading.Tasks;

namespace Berth.Client;

/// <summary>An error from Berth.</summary>
public sealed class BerthException(int status, string reason, string detail, long? retryAfterMs = null)
    : Exception($"{reason}: {detail}")
{
    /// <summary>An HTTP status.</summary>
    public int Status => status;
    /// <summary>A stable identifier, such as DEVICE_UNKNOWN.</summary>
    public string Reason { get; } = reason;
    /// <summary>True if the same call may succeed later.</summary>
    public bool Retryable => status is 429 or 503;
    /// <summary>The suggested delay before a retry.</summary>
    public long? RetryAfterMs => retryAfterMs;
}

/// <summary>A result of a batch: a <see cref="Location"/> or a <see cref="NoHub"/>.</summary>
public abstract record Row(string DeviceId, string Status);

/// <summary>A device's hub. Any source other than LINEARIZABLE may be out of date.</summary>
public sealed record Location(string DeviceId, string Status, string Hub, string Stamp, long Epoch, long Revision,
    string HubState, Move? Move, string Source, long? AgeMs) : Row(DeviceId, Status)
{
    /// <summary>Why this hub could lose a write or a message: SWITCHED, RETURNING or SEEN_ELSEWHERE. It is usually null.</summary>
    public string? Doubt { get; init; }
}

/// <summary>What an operation does at the hub.</summary>
public enum OperationKind
{
    /// <summary>Changes a twin, or anything else that the hub stores.</summary>
    Write,
    /// <summary>Sends a cloud-to-device message.</summary>
    Message,
    /// <summary>Invokes a direct method.</summary>
    Method,
    /// <summary>Reads a twin or an identity. It may also run at the device's previous hub.</summary>
    Read,
}

/// <summary>A device without a hub. Unless the result is confirmed, it may have one by now.</summary>
public sealed record NoHub(string DeviceId, string Status, bool Confirmed) : Row(DeviceId, Status);

/// <summary>A device's move within a migration.</summary>
public sealed record Move(string Migration, string From, string To, string Phase);

/// <summary>A device before or after a change.</summary>
public sealed record DeviceState(string? Hub, string? Stamp, string Status, string? Scope, IReadOnlyDictionary<string, string> Labels);

/// <summary>An event of a watch. Only the type "device" has a device. Resume after the last token or initial token.</summary>
public sealed record Change(string Type, long Revision, string? Time, string? Actor, string? Reason, string? Migration,
    string? DeviceId, long? Epoch, DeviceState? Before, DeviceState? After, bool Initial, string? Token, string? InitialToken);

/// <summary>Filters a watch. It starts <c>After</c> a position, with the <c>Initial</c> devices, or at the first iteration.</summary>
/// <remarks>An empty filter is an error. Pass null to omit a filter.</remarks>
public sealed record WatchOptions(string? Hub = null, string? Stamp = null, string? Scope = null,
    IEnumerable<string>? Statuses = null, IReadOnlyDictionary<string, string>? Labels = null,
    IEnumerable<string>? Devices = null, string? After = null, bool Initial = false);

/// <summary>How a hub call failed.</summary>
public sealed class HubFailure
{
    private HubFailure(object document) => Document = document;

    internal object Document { get; }

    // The SDK's own codes, such as 0, do not indicate the outcome.
    internal bool IsVague { get; private init; }

    /// <summary>No connection was made, so nothing was sent.</summary>
    public static HubFailure Unreached { get; } = new(new { unreached = true });

    /// <summary>An IoT Hub error code, such as 404001.</summary>
    public static HubFailure Code(int code, TimeSpan? retryAfter = null) =>
        new(new { code, retry_after_ms = (long?)retryAfter?.TotalMilliseconds }) { IsVague = code < 400_000 };

    /// <summary>The hub's HTTP response.</summary>
    public static HubFailure Response(int status, string body, TimeSpan? retryAfter = null) =>
        new(new { status, body = body[..Math.Min(body.Length, 16_384)], retry_after_ms = (long?)retryAfter?.TotalMilliseconds });

    // Recognizes the errors of Microsoft.Azure.Devices without referencing it. Most of them have the code 0.
    internal static HubFailure? FromAzure(Exception error)
    {
        var type = error.GetType();
        if (error is ArgumentException && error.Message.StartsWith("{\"Message\"", StringComparison.Ordinal)) return Response(400, "");
        if (!IsAzure(type)) return null;
        if (type.Name is "ThrottlingException" or "IotHubThrottledException") return Response(429, error.Message);
        if (type.GetProperty("Code")?.GetValue(error) is IConvertible value && value.ToInt32(null) is >= 400_000 and var code) return Code(code);
        // An offline device has the same type as a missing one. A rejected message has no code in its text.
        var named = Regex.Match(error.Message, @"[eE]rrorCode\W+(?<1>\w+)|(?<![\w-])(?<1>404103)\b");
        return type.Name switch
        {
            "DeviceNotFoundException" or "ModuleNotFoundException" when named.Success =>
                Response(404, $$"""{"errorCode":"{{named.Groups[1]}}"}"""),
            "DeviceNotFoundException" => error.Message.StartsWith('<') ? Response(404, "") : Code(404_001),
            "UnauthorizedException" => Response(401, ""),
            "DeviceMaximumQueueDepthExceededException" or "QuotaExceededException" => Response(403, ""),
            "DeviceAlreadyExistsException" or "ModuleAlreadyExistsException" => Response(409, ""),
            "PreconditionFailedException" => Response(412, ""),
            "MessageTooLargeException" => Response(413, ""),
            _ => (error.InnerException as HttpRequestException)?.HttpRequestError
                is HttpRequestError.ConnectionError or HttpRequestError.NameResolutionError ? Unreached : null,
        };
    }

    internal static bool IsAzure(Type type) => type.Namespace?.StartsWith("Microsoft.Azure.Devices", StringComparison.Ordinal) == true;
}

/// <summary>Finds the IoT hub of a device through a local <c>berth agent</c>. Share one client in a process.</summary>
public sealed class BerthClient : IDisposable
{
    private const int BatchMax = 10_000;
    private const int UrlMax = 65_534;
    // A healthy watch has an event every 5 seconds.
    private const int SilenceMaxMs = 15_000;
    private static readonly EventSource Events = new("Berth.Client");
    private static readonly JsonSerializerOptions Json = new()
    {
        PropertyNamingPolicy = JsonNamingPolicy.SnakeCaseLower,
        DefaultIgnoreCondition = JsonIgnoreCondition.WhenWritingNull,
        // Escapes for HTML could make 10,000 IDs too large for a request.
        Encoder = JavaScriptEncoder.UnsafeRelaxedJsonEscaping,
    };
    // Canonicalization would drop the IDs "." and "..".
    private static readonly UriCreationOptions Verbatim = new() { DangerousDisablePathAndQueryCanonicalization = true };
    private readonly HttpClient http = new(new SocketsHttpHandler { UseProxy = false, AllowAutoRedirect = false, MaxResponseDrainSize = 0 })
    {
        Timeout = Timeout.InfiniteTimeSpan,
    };
    private readonly string agent;
    private readonly TimeSpan timeout;
    private readonly Func<Exception, HubFailure?>? classify;

    /// <summary>Creates a client. It connects at the first call.</summary>
    /// <param name="agent">The default is BERTH_AGENT, then 127.0.0.1:7450.</param>
    /// <param name="timeout">The limit of each call. The default is 30 seconds.</param>
    /// <param name="classify">Describes an operation's error. Errors of Azure's SDK need no description.</param>
    public BerthClient(string? agent = null, TimeSpan? timeout = null, Func<Exception, HubFailure?>? classify = null)
    {
        agent ??= Environment.GetEnvironmentVariable("BERTH_AGENT");
        var address = Regex.Match(string.IsNullOrEmpty(agent) ? "127.0.0.1:7450" : agent, @"^(?:http://)?([^/\s]+:\d+)/?$");
        this.agent = address.Success ? address.Groups[1].Value
            : throw new ArgumentException($"the agent's address `{agent}` is not HOST:PORT; check BERTH_AGENT", nameof(agent));
        this.timeout = timeout ?? TimeSpan.FromSeconds(30);
        this.classify = classify;
    }

    /// <summary>Logs retries, for example to an <c>ILogger</c>. The default writes to the event source <c>Berth.Client</c>.</summary>
    public Action<EventLevel, string> Log { get; init; } =
        (level, message) => Events.Write("Retry", new EventSourceOptions { Level = level }, new { message });

    /// <summary>Closes the connections.</summary>
    public void Dispose() => http.Dispose();

    /// <summary>Returns the device's hub. Throws <see cref="BerthException"/> if it has none.</summary>
    public Task<Location> LookupAsync(string deviceId, TimeSpan? timeout = null, CancellationToken cancellationToken = default) =>
        CallAsync(_ => (LookupPath(deviceId), null), Deadline(timeout), ReadAsync<Location>, false, cancellationToken);

    /// <summary>Returns one row for each ID, in order.</summary>
    public async Task<IReadOnlyList<Row>> LookupManyAsync(
        IEnumerable<string> deviceIds, TimeSpan? timeout = null, CancellationToken cancellationToken = default)
    {
        var (deadline, rows) = (Deadline(timeout), new List<Row>());
        foreach (var batch in deviceIds.Chunk(BatchMax))
        {
            var found = await CallAsync(_ => ("/v1/lookup", new { device_ids = batch }), deadline, ReadAsync<JsonElement[]>, false,
                cancellationToken).ConfigureAwait(false);
            rows.AddRange(found.Select(row =>
                row.GetProperty("hub").GetString() is null ? (Row)row.Deserialize<NoHub>(Json)! : row.Deserialize<Location>(Json)!));
        }
        return rows;
    }

#pragma warning disable CA1068 // Callers pass the token by position, so the options that they name follow it.
    /// <summary>Runs one hub call at the device's hub, and again if that is safe. Throws its last error when retries end.</summary>
    /// <remarks>An error with <c>Data["BerthError"]</c> may be temporary, and does not prove that the device is gone.</remarks>
    /// <param name="deviceId">The device.</param>
    /// <param name="operation">The hub call.</param>
    /// <param name="repeatable">Allows a retry after an unknown outcome.</param>
    /// <param name="onlyReads">Equals <see cref="OperationKind.Read"/>.</param>
    /// <param name="timeout">The limit of all attempts together.</param>
    /// <param name="cancellationToken">Ends the call. The operation may have run.</param>
    /// <param name="kind">The default is a write. A write or a message waits while its hub could lose it, and fails with DEVICE_UNVERIFIED.</param>
    /// <param name="acceptLoss">Lets a write or a message run wherever a method would. The device may then never get it.</param>
    public async Task<T> WithDeviceAsync<T>(string deviceId, Func<Location, CancellationToken, Task<T>> operation,
        bool repeatable = false, bool onlyReads = false, TimeSpan? timeout = null, CancellationToken cancellationToken = default,
        OperationKind? kind = null, bool acceptLoss = false)
    {
        if (onlyReads && (kind ??= OperationKind.Read) != OperationKind.Read)
        {
            throw new ArgumentException($"onlyReads contradicts the kind {kind}; remove one of them", nameof(kind));
        }
        var stated = Query("kind", [kind?.ToString().ToLowerInvariant()]) + (acceptLoss ? "&accept_loss=true" : "");
        var deadline = Deadline(timeout);
        var next = await CallAsync(ms => ($"{LookupPath(deviceId)}?timeout_ms={ms}{stated}", null), deadline, ReadAsync<JsonElement>, false,
            cancellationToken).ConfigureAwait(false);
        for (Exception? last = null; ;)
        {
            var (at, step) = (next.Deserialize<Location>(Json)!, next.Deserialize<Step>(Json)!);
            using var limit = CancellationTokenSource.CreateLinkedTokenSource(cancellationToken);
            limit.CancelAfter(step.TimeoutMs ?? MsUntil(deadline));
            HubFailure? described;
            try
            {
                var result = await operation(at, limit.Token).WaitAsync(limit.Token).ConfigureAwait(false);
                // The SDK's reads return null if the hub lacks the device.
                if (result is not null || !HubFailure.IsAzure(typeof(T)) || typeof(T).Name is not ("Twin" or "Device" or "Module")) return result;
                (last, described) = (step.PreviousHub ? last : null, HubFailure.Code(404_001));
            }
            catch (Exception error) when (!cancellationToken.IsCancellationRequested)
            {
                var isLate = error is OperationCanceledException && limit.IsCancellationRequested;
                var detail = $"device `{deviceId}` at `{at.Hub}`: no response in time; the operation may have run";
                last = step.PreviousHub ? last : isLate ? new BerthException(504, "DEADLINE_EXCEEDED", detail) : error;
                described = isLate ? null : classify?.Invoke(error) is { IsVague: false } given ? given : HubFailure.FromAzure(error);
            }
            try
            {
                var failure = described?.Document ?? new { };
                next = await CallAsync(ms => ("/v1/retry", new { step.Attempt, failure, repeatable, onlyReads, timeout_ms = ms }),
                    deadline, ReadAsync<JsonElement>, true, cancellationToken).ConfigureAwait(false);
            }
            catch (BerthException refusal)
            {
                var isFinal = refusal is { Reason: "RETRIES_ENDED", RetryAfterMs: null };
                if (last is null && isFinal) return default!;
                // A null result would say that the device is gone.
                if (last is null) throw;
                if (!isFinal && last is not BerthException) last.Data["BerthError"] = refusal;
                ExceptionDispatchInfo.Throw(last);
            }
            Log(EventLevel.Informational, $"retrying device `{deviceId}` at `{next.GetProperty("hub")}` after {last?.GetType().Name ?? "a null result"}");
        }
    }

    /// <summary>Runs a hub call that has no result.</summary>
    public Task WithDeviceAsync(string deviceId, Func<Location, CancellationToken, Task> operation,
        bool repeatable = false, bool onlyReads = false, TimeSpan? timeout = null, CancellationToken cancellationToken = default,
        OperationKind? kind = null, bool acceptLoss = false) =>
        WithDeviceAsync(deviceId, async (at, limit) =>
        {
            await operation(at, limit).ConfigureAwait(false);
            return true;
        }, repeatable, onlyReads, timeout, cancellationToken, kind, acceptLoss);
#pragma warning restore CA1068

    /// <summary>Yields matching changes. It resumes without a gap, but can repeat events since the last token.</summary>
    public async IAsyncEnumerable<Change> WatchAsync(
        WatchOptions? options = null, [EnumeratorCancellation] CancellationToken cancellationToken = default)
    {
        options ??= new();
        // An empty list becomes an empty value, which the agent refuses.
        var filter = Query("hub", [options.Hub]) + Query("stamp", [options.Stamp]) + Query("scope", [options.Scope])
            + Query("status", options.Statuses?.DefaultIfEmpty(""))
            + Query("label", options.Labels?.Select(label => $"{label.Key}={label.Value}"));
        var body = options.Devices is null ? null : new { device_ids = options.Devices.ToArray() };
        if (options.Labels is not null && filter.Length == 0 && body is null) filter = "&label=";
        var start = Query("after", [options.After]) + (options.Initial ? "&initial=true" : "");
        while (true)
        {
            using var response = await CallAsync(_ => ($"/v1/watch?{(filter + start).TrimStart('&')}", body), Deadline(null),
                (open, _) => Task.FromResult(open), true, cancellationToken).ConfigureAwait(false);
            using var reader = new StreamReader(await response.Content.ReadAsStreamAsync(cancellationToken).ConfigureAwait(false));
            while (await ReadLineAsync(reader, cancellationToken).ConfigureAwait(false) is { } line)
            {
                var change = JsonSerializer.Deserialize<Change>(line, Json)!;
                if (change.Type is null)
                {
                    var error = JsonSerializer.Deserialize<Problem>(line, Json)!.ToException(agent);
                    if (error.Retryable) break;
                    throw error;
                }
                if ((change.Token ?? change.InitialToken) is { } position) start = Query("after", [position]);
                yield return change;
            }
            Log(EventLevel.Informational, "reconnecting the watch");
            await Task.Delay(100, cancellationToken).ConfigureAwait(false);
        }
    }

    private static string LookupPath(string deviceId) => $"/v1/lookup/{Uri.EscapeDataString(deviceId)}";

    private static string Query(string key, IEnumerable<string?>? values) =>
        string.Concat((values ?? []).OfType<string>().Select(value => $"&{key}={Uri.EscapeDataString(value)}"));

    private long Deadline(TimeSpan? limit) =>
        Environment.TickCount64 + ((limit ??= timeout) == Timeout.InfiniteTimeSpan ? int.MaxValue : (long)limit.Value.TotalMilliseconds);

    private static int MsUntil(long deadline) => (int)Math.Clamp(deadline - Environment.TickCount64, 1, int.MaxValue);

    private static async Task<string?> ReadLineAsync(StreamReader reader, CancellationToken cancellationToken)
    {
        using var limit = CancellationTokenSource.CreateLinkedTokenSource(cancellationToken);
        limit.CancelAfter(SilenceMaxMs);
        try
        {
            return await reader.ReadLineAsync(limit.Token).ConfigureAwait(false);
        }
        catch (Exception cause) when (cause is IOException or OperationCanceledException)
        {
            cancellationToken.ThrowIfCancellationRequested();
            return null;
        }
    }

    private static async Task<T> ReadAsync<T>(HttpResponseMessage response, CancellationToken limit)
    {
        using (response)
        {
            return JsonSerializer.Deserialize<T>(await response.Content.ReadAsByteArrayAsync(limit).ConfigureAwait(false), Json)
                ?? throw new JsonException();
        }
    }

    // Repeats a request until the agent answers. All routes are safe to repeat. `patient` also waits out a 503.
    private async Task<T> CallAsync<T>(Func<int, (string Path, object? Body)> build, long deadline,
        Func<HttpResponseMessage, CancellationToken, Task<T>> read, bool patient, CancellationToken cancellationToken)
    {
        BerthException? last = null;
        for (var pause = 0; ; pause = Math.Min(2 * pause + 10, 500))
        {
            var (path, body) = build(MsUntil(deadline));
            if (path.Length > UrlMax)
            {
                throw new BerthException(414, "INVALID_ARGUMENT",
                    $"the URL has {path.Length} bytes, and the limit is {UrlMax}; shorten the device ID or the filter");
            }
            using var request = new HttpRequestMessage(body is null ? HttpMethod.Get : HttpMethod.Post, new Uri($"http://{agent}{path}", Verbatim));
            request.Content = body is null ? null : new StringContent(JsonSerializer.Serialize(body, Json), Encoding.UTF8, "application/json");
            using var limit = CancellationTokenSource.CreateLinkedTokenSource(cancellationToken);
            var ms = MsUntil(deadline);
            request.Headers.Add("Berth-Timeout-Ms", ms.ToString(CultureInfo.InvariantCulture));
            limit.CancelAfter(ms);
            BerthException error;
            try
            {
                var response = await http.SendAsync(request, HttpCompletionOption.ResponseHeadersRead, limit.Token).ConfigureAwait(false);
                if (response.IsSuccessStatusCode) return await read(response, limit.Token).ConfigureAwait(false);
                error = (await ReadAsync<Problem>(response, limit.Token).ConfigureAwait(false)).ToException(agent);
                if (!(patient ? error.Retryable : error.Reason == "OVERLOADED")) throw error;
            }
            catch (JsonException)
            {
                throw new BerthException(502, "INVALID_RESPONSE", $"{agent} is no Berth agent; check BERTH_AGENT");
            }
            catch (Exception cause) when (cause is HttpRequestException or IOException or SocketException or OperationCanceledException)
            {
                cancellationToken.ThrowIfCancellationRequested();
                error = new(503, "AGENT_UNAVAILABLE", $"no response from {agent} ({cause.Message}); check that `berth agent` runs there");
            }
            // A try just before the deadline says less than the agent's earlier error.
            if (last is null || last.Reason == "AGENT_UNAVAILABLE" || ms > 1000) last = error;
            if (Environment.TickCount64 + pause >= deadline) throw last;
            // The first failure is often only a closed idle connection.
            Log(pause == 10 ? EventLevel.Warning : EventLevel.Verbose, $"retrying after {error.Message}");
            await Task.Delay(pause, cancellationToken).ConfigureAwait(false);
        }
    }

    private sealed record Step(string Attempt, bool PreviousHub, int? TimeoutMs);

    private sealed record Problem(int Status, string? Reason, string Detail, long? RetryAfterMs)
    {
        public BerthException ToException(string agent) => new(Status, Reason ?? throw new JsonException(), Explain(agent), RetryAfterMs);

        private string Explain(string agent) =>
            Detail?.Contains("unknown field `timeout_ms`", StringComparison.Ordinal) == true
                ? $"{agent} is a node, not an agent; start `berth agent` and use its address"
                : Detail + (Reason == "TLS_REQUIRED" ? $" for `berth agent`, and check that {agent} is the agent, not a node" : "");
    }
}
