// Calls a device at its current hub. Needs a running `berth agent`. Copy this file into a project from `dotnet new console`.
//
//   dotnet add package Microsoft.Azure.Devices --version 1.41.0
//   dotnet add package Berth.Client --source FOLDER
//   dotnet run DEVICE read|update|method|send
//
// IOTHUB_CONNECTION_STRINGS has one connection string for each hub, separated by spaces.

using System.Collections.Concurrent;
using Berth.Client;
using Microsoft.Azure.Devices;

var registries = new ConcurrentDictionary<string, RegistryManager>();
var services = new ConcurrentDictionary<string, ServiceClient>();
using var berth = new BerthClient { Log = (level, message) => Console.Error.WriteLine($"{level}: {message}") };

switch (args)
{
    case [var device, "read"]:
        // Return the SDK's result unchanged, so that the client sees a null twin.
        var twin = await berth.WithDeviceAsync(device, (at, limit) => Registry(at.Hub).GetTwinAsync(device, limit), kind: OperationKind.Read);
        Console.WriteLine(twin is null ? "not found" : $"ETag {twin.ETag}");
        return twin is null ? 1 : 0;
    case [var device, "update"]:
        var patch = """{"tags": {"checked": true}}""";
        var updated = await berth.WithDeviceAsync(device, (at, limit) => Registry(at.Hub).UpdateTwinAsync(device, patch, "*", limit));
        Console.WriteLine($"ETag {updated.ETag}");
        return 0;
    case [var device, "method"]:
        var ping = new CloudToDeviceMethod("ping", TimeSpan.FromSeconds(10));
        var result = await berth.WithDeviceAsync(
            device, (at, limit) => Service(at.Hub).InvokeDeviceMethodAsync(device, ping, limit), kind: OperationKind.Method);
        Console.WriteLine($"status {result.Status}");
        return 0;
    case [var device, "send"]:
        // The SDK reads a message's body only once, so each attempt needs a new message.
        await berth.WithDeviceAsync(
            device, (at, _) => Service(at.Hub).SendAsync(device, new Message("hello"u8.ToArray())), kind: OperationKind.Message);
        Console.WriteLine("sent");
        return 0;
    default:
        Console.Error.WriteLine("usage: dotnet run DEVICE read|update|method|send");
        return 1;
}

RegistryManager Registry(string hub) => registries.GetOrAdd(Connection(hub), RegistryManager.CreateFromConnectionString);

ServiceClient Service(string hub) => services.GetOrAdd(Connection(hub), text => ServiceClient.CreateFromConnectionString(text));

static string Connection(string hub) =>
    Environment.GetEnvironmentVariable("IOTHUB_CONNECTION_STRINGS")?.Split().FirstOrDefault(text => text.Split(';').Contains($"HostName={hub}"))
    ?? throw new InvalidOperationException($"add {hub} to IOTHUB_CONNECTION_STRINGS");
