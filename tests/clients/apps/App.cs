// Runs the requests of tests/clients/apps.py with the C# client. It calls the emulated hubs over plain HTTP,
// and fails as Azure's SDK does. A twin read stands in for a send.

using System.Net.Http.Json;
using System.Text.Json;
using System.Text.Json.Nodes;
using Berth.Client;
using Microsoft.Azure.Devices.Common.Exceptions;
using Microsoft.Azure.Devices.Shared;

var json = new JsonSerializerOptions { PropertyNamingPolicy = JsonNamingPolicy.SnakeCaseLower };
using var berth = new BerthClient();
using var hubs = new HttpClient();
hubs.DefaultRequestHeaders.Authorization = new("Bearer", "emulated-access-token");
IAsyncEnumerator<Change>? changes = null;

while (Console.ReadLine() is { } line)
{
    _ = Task.Run(() => RespondAsync(JsonSerializer.Deserialize<Request>(line, json)!));
}

static IotHubException? ToSdkError(string action, int status, string body) => (action, status) switch
{
    ("read", 404) => null,
    ("send", 404) => new DeviceNotFoundException("The device is not registered."),
    ("send", 429) => new IotHubThrottledException("Try again later."),
    ("method", 404) when body.Contains(":404001") => new DeviceNotFoundException(body) { Code = ErrorCode.DeviceNotFound },
    (_, 404) => new DeviceNotFoundException(body),
    (_, 429) => new ThrottlingException(body),
    _ => new IotHubException(body),
};

async Task<Twin?> CallHubAsync(Request request, Location at, CancellationToken limit)
{
    File.AppendAllLines(request.Trace, [at.Hub]);
    var hold = $"{request.Trace}.hold{File.ReadAllLines(request.Trace).Length}";
    while (File.Exists(hold)) await Task.Delay(50, limit);
    var twin = $"http://{at.Hub}:{request.HubPort}/twins/{Uri.EscapeDataString(at.DeviceId)}";
    var method = new { methodName = "echo", payload = at.DeviceId, responseTimeoutInSeconds = 5 };
    try
    {
        using var response = await (request.Action switch
        {
            "method" => hubs.PostAsJsonAsync($"{twin}/methods?api-version=2021-04-12", method, limit),
            "update" => hubs.PatchAsJsonAsync($"{twin}?api-version=2021-04-12", new { tags = new { a = 1 } }, limit),
            _ => hubs.GetAsync($"{twin}?api-version=2021-04-12", limit),
        });
        var body = await response.Content.ReadAsStringAsync(limit);
        if (response.IsSuccessStatusCode) return new((string)JsonNode.Parse(body)![request.Action == "method" ? "payload" : "deviceId"]!);
        if (ToSdkError(request.Action, (int)response.StatusCode, body) is not { } error) return null;
        error.Data["status"] = (int)response.StatusCode;
        throw error;
    }
    catch (HttpRequestException cause)
    {
        throw new IotHubCommunicationException(cause.Message, cause);
    }
}

async Task<object?> RunAsync(Request request)
{
    var other = request.Agent is null ? null : new BerthClient(request.Agent, TimeSpan.FromMilliseconds(request.TimeoutMs));
    var (client, timeout) = (other ?? berth, TimeSpan.FromMilliseconds(request.TimeoutMs));
    switch (request.Op)
    {
        case "lookup":
            return await client.LookupAsync(request.Device, timeout);
        case "lookup_many":
            return (await client.LookupManyAsync(request.Devices!, timeout)).ToArray<object>();
        case "with_device":
            OperationKind? kind = request.Kind is null ? null : Enum.Parse<OperationKind>(request.Kind, ignoreCase: true);
            return (await client.WithDeviceAsync(request.Device, (at, limit) => CallHubAsync(request, at, limit),
                request.Repeatable, request.OnlyReads, timeout, kind: kind, acceptLoss: request.AcceptLoss))?.DeviceId;
        case "watch":
            if (changes is not null) await changes.DisposeAsync();
            var options = new WatchOptions(request.Hub, Devices: request.Devices, Labels: request.Labels, After: request.After, Initial: request.Initial);
            changes = client.WatchAsync(options).GetAsyncEnumerator();
            break;
    }
    return await changes!.MoveNextAsync() ? changes.Current : null;
}

async Task RespondAsync(Request request)
{
    object response;
    try
    {
        response = new { request.Id, result = await RunAsync(request) };
    }
    catch (BerthException error)
    {
        response = new { request.Id, error = new { error.Reason, error.Retryable, error.Message } };
    }
    catch (Exception error)
    {
        var isFinal = error.Data["BerthError"] is not BerthException;
        response = new { request.Id, error = new { hub_status = error.Data["status"], isFinal, message = error.ToString() } };
    }
    Console.WriteLine(JsonSerializer.Serialize(response, json));
}

internal sealed record Request(int Id, string Op, int TimeoutMs, string? Agent, string Device, string[]? Devices, string Trace,
    string Action, int HubPort, bool Repeatable, bool OnlyReads, Dictionary<string, string>? Labels, string? After, bool Initial, string? Hub,
    string? Kind, bool AcceptLoss);
