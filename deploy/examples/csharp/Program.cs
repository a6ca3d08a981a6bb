// Calls the direct method `ping` at a device's current hub, and prints that hub. It needs .NET 10, and no package.
//
//   dotnet run DEVICE [COUNT]
//
// BERTH_ENDPOINTS lists the nodes. IOTHUB_CONNECTION_STRINGS has one connection string for each hub, separated by spaces.
// FIRST_STEP can be `bounded:5s` or `local`; see docs/regions.md.
// To try it, start `berth dev`, and use the `env` command that it prints.

using System.Net.Http.Json;
using System.Security.Cryptography;
using System.Text;
using FrontEnd;

if (args.Length is not (1 or 2) || !int.TryParse(args.ElementAtOrDefault(1) ?? "1", out var count))
{
    Console.Error.WriteLine("usage: dotnet run DEVICE [COUNT]");
    return 2;
}
var device = args[0];
var endpoints = Environment.GetEnvironmentVariable("BERTH_ENDPOINTS") ?? "127.0.0.1:7400";
var firstStep = Environment.GetEnvironmentVariable("FIRST_STEP");
using var toBerth = new HttpClient();
using var toHubs = new HttpClient();
var devices = new Devices(toBerth, [.. endpoints.Split(',').Select(endpoint => new Uri($"http://{endpoint}"))]);
try
{
    for (var call = 0; call < count; call++)
    {
        Console.WriteLine(await devices.WithDeviceAsync(device, PingAsync, TimeSpan.FromSeconds(30), firstStep, Kind.Method));
        await Task.Delay(TimeSpan.FromMilliseconds(100));
    }
    return 0;
}
catch (Exception error)
{
    Console.Error.WriteLine($"{error.GetType().Name}: {error.Message}");
    return 1;
}

async Task<string> PingAsync(string hub, CancellationToken limit)
{
    var url = $"https://{hub}/twins/{Uri.EscapeDataString(device)}/methods?api-version=2021-04-12";
    using var request = new HttpRequestMessage(HttpMethod.Post, url);
    request.Content = JsonContent.Create(new { methodName = "ping", responseTimeoutInSeconds = 10 });
    await request.Content.LoadIntoBufferAsync(limit);
    request.Headers.TryAddWithoutValidation("Authorization", Sign(hub));
    using var response = await toHubs.SendAsync(request, limit);
    var code = response.Headers.TryGetValues("iothub-errorcode", out var codes) ? codes.First() : null;
    if (code is "DeviceNotFound" or "DeviceNotOnline")
    {
        throw new DeviceMissedException(isOffline: code == "DeviceNotOnline");
    }
    response.EnsureSuccessStatusCode();
    return hub;
}

static string Sign(string hub)
{
    var connections = Environment.GetEnvironmentVariable("IOTHUB_CONNECTION_STRINGS")?.Split() ?? [];
    var fields = connections.Select(text => text.Split(';')).FirstOrDefault(parts => parts.Contains($"HostName={hub}"))
        ?? throw new InvalidOperationException($"add {hub} to IOTHUB_CONNECTION_STRINGS");
    string Field(string name) => fields.Select(field => field.Split('=', 2)).First(pair => pair[0] == name)[1];

    var expiry = DateTimeOffset.UtcNow.AddHours(1).ToUnixTimeSeconds();
    var hash = HMACSHA256.HashData(Convert.FromBase64String(Field("SharedAccessKey")), Encoding.UTF8.GetBytes($"{hub}\n{expiry}"));
    var signature = Uri.EscapeDataString(Convert.ToBase64String(hash));
    return $"SharedAccessSignature sr={hub}&sig={signature}&se={expiry}&skn={Field("SharedAccessKeyName")}";
}
