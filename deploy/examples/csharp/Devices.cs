// Runs an operation at a device's current hub, with Berth's `Follow` over HTTP. Copy this file into your app.
//
// With Microsoft.Azure.Devices, an operation looks like this:
//
//   try { return await Registry(hub).GetTwinAsync(device, limit) ?? throw new DeviceMissedException(isOffline: false); }
//   catch (DeviceNotFoundException error) { throw new DeviceMissedException(error.Message.Contains("404103"), error); }

using System.Net.Http.Json;
using System.Text.Json;

namespace FrontEnd;

/// <summary>The hub has not reached the device. If <c>WithDeviceAsync</c> throws this, the answer is final.</summary>
internal sealed class DeviceMissedException(bool isOffline, Exception? inner = null)
    : Exception(isOffline ? "the device is offline" : "the device was not found", inner)
{
    public bool IsOffline => isOffline;
}

/// <summary>The operation has not run, and the device may still exist.</summary>
internal sealed class TryLaterException(string reason) : Exception(reason);

/// <summary>Berth has refused the call, for example with the reason DEVICE_UNKNOWN or DEVICE_DISABLED.</summary>
internal sealed class RefusedException(string reason, string detail) : Exception($"{reason}: {detail}")
{
    public string Reason => reason;
}

/// <summary>What an operation does. A write or a message waits while its hub could lose it.</summary>
internal enum Kind { Write, Message, Method, Read }

/// <summary>Share one instance in a process. Put any token or client certificate on <paramref name="http"/>.</summary>
internal sealed class Devices(HttpClient http, IReadOnlyList<Uri> nodes)
{
    // A node waits up to 4 s for Azure.
    private static readonly TimeSpan AttemptTimeout = TimeSpan.FromSeconds(6);
    private static readonly TimeSpan RetryDelay = TimeSpan.FromSeconds(1);
    private static readonly JsonSerializerOptions Json = new() { PropertyNamingPolicy = JsonNamingPolicy.SnakeCaseLower };

    private int preferred;

    /// <summary>Any other exception of the operation passes through. The operation may then have run.</summary>
    /// <remarks>
    /// With <paramref name="firstStep"/>, such as "bounded:5s" or "local", a replica may name the first hub. See docs/regions.md.
    /// Omit it when you repeat a call that has failed, because the replica may name a dead hub.
    /// With <paramref name="acceptLoss"/>, a write or a message also runs at a hub that could lose it.
    /// </remarks>
    public async Task<T> WithDeviceAsync<T>(string device, Func<string, CancellationToken, Task<T>> operation, TimeSpan timeout,
        string? firstStep = null, Kind kind = Kind.Write, bool acceptLoss = false)
    {
        using var deadline = new CancellationTokenSource(timeout);
        var stated = new Dictionary<string, object> { ["kind"] = kind.ToString(), ["accept_loss"] = acceptLoss };
        var request = new Dictionary<string, object>(stated);
        if (!string.IsNullOrEmpty(firstStep))
        {
            request["first_step"] = firstStep;
        }
        DeviceMissedException? miss = null;
        while (true)
        {
            var step = await FollowAsync(device, request, deadline.Token);
            request = new(stated) { ["token"] = step.Token };
            if (step.Stop is { } stop)
            {
                throw stop.Temporary || miss is null ? new TryLaterException(stop.Reason) : miss;
            }
            if (step.Call is null)
            {
                await WaitAsync(TimeSpan.FromMilliseconds(step.WaitMs ?? 0), "the device was not reached in time", deadline.Token);
                continue;
            }
            try
            {
                return await operation(step.Call.Hub, deadline.Token);
            }
            catch (DeviceMissedException error)
            {
                miss = error;
                request["observed"] = error.IsOffline ? "OFFLINE" : "NOT_FOUND";
            }
        }
    }

    /// <summary>Asks one node after another, until one answers.</summary>
    private async Task<Step> FollowAsync(string device, Dictionary<string, object> request, CancellationToken deadline)
    {
        while (true)
        {
            var node = preferred;
            using var attempt = CancellationTokenSource.CreateLinkedTokenSource(deadline);
            attempt.CancelAfter(AttemptTimeout);
            try
            {
                return await PostAsync(new Uri(nodes[node], $"v1/devices/{Uri.EscapeDataString(device)}/follow"), request, attempt.Token);
            }
            catch (Exception error) when (error is HttpRequestException or OperationCanceledException or JsonException or TryLaterException)
            {
                Interlocked.CompareExchange(ref preferred, (node + 1) % nodes.Count, node);
                await WaitAsync(RetryDelay, error.Message, deadline);
            }
        }
    }

    private async Task<Step> PostAsync(Uri url, Dictionary<string, object> request, CancellationToken limit)
    {
        using var response = await http.PostAsJsonAsync(url, request, limit);
        if (response.IsSuccessStatusCode)
        {
            return await response.Content.ReadFromJsonAsync<Step>(Json, limit) ?? throw new JsonException();
        }
        var problem = await response.Content.ReadFromJsonAsync<Problem>(Json, limit) ?? throw new JsonException();
        if (problem.Reason == "EPOCH_MISMATCH")
        {
            // The cluster was restored, so the loop starts again with a linearizable lookup.
            request.Remove("token");
            request.Remove("observed");
            request.Remove("first_step");
        }
        else if ((int)response.StatusCode is not (408 or 429 or 502 or 503 or 504))
        {
            throw new RefusedException(problem.Reason, problem.Detail);
        }
        throw new TryLaterException(problem.Detail);
    }

    private static async Task WaitAsync(TimeSpan time, string reason, CancellationToken deadline)
    {
        try
        {
            await Task.Delay(time, deadline);
        }
        catch (OperationCanceledException)
        {
            throw new TryLaterException(reason);
        }
    }

    private sealed record Step(string Token, Call? Call, int? WaitMs, Stop? Stop);
    private sealed record Call(string Hub);
    private sealed record Stop(string Reason, bool Temporary);
    private sealed record Problem(string Reason, string Detail);
}
