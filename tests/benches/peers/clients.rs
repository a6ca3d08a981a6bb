//! The calls that the benchmark makes through `berth-client`. Each uses one client with default options, which calls all nodes.

use std::net::SocketAddr;

use berth_client::{Client, Options, Resolver, ResolverOptions, Source, v1};

use crate::fleet;
use crate::load::{self, Call};

fn connect(nodes: &[SocketAddr]) -> Client {
    Client::connect(&Vec::from_iter(nodes.iter().map(ToString::to_string)), Options::default()).unwrap()
}

pub fn batch_lookup(nodes: &[SocketAddr]) -> Call {
    load::call_on(vec![connect(nodes)], async |client, devices| {
        let mut packed = Vec::with_capacity(17 * devices.len());
        for &device in &devices {
            packed.push(16);
            packed.extend_from_slice(&fleet::id_bytes(device));
        }
        let request = v1::BatchLookupRequest { packed_device_ids: packed.into(), ..Default::default() };
        let batch = client.batch_lookup(request).await.unwrap();
        assert_eq!(batch.hub_numbers.len(), devices.len());
        for (device, number) in devices.into_iter().zip(batch.hub_numbers) {
            fleet::assert_hub(device, batch.hubs[number as usize - 1].hub.as_bytes());
        }
    })
}

/// Calls `resolve` for one device, or `resolve_many` for several.
pub fn resolve(nodes: &[SocketAddr]) -> Call {
    let resolver = Resolver::new(connect(nodes), ResolverOptions::default()).unwrap();
    load::call_on(vec![resolver], async |resolver, devices| {
        if let [device] = devices[..] {
            let found = resolver.resolve(&fleet::device_id(device)).await.unwrap();
            assert_eq!(found.source, Source::Linearizable);
            return fleet::assert_hub(device, found.hub.as_bytes());
        }
        let ids = Vec::from_iter(devices.iter().copied().map(fleet::device_id));
        let results = resolver.resolve_many(&ids).await.unwrap();
        assert_eq!(results.len(), devices.len());
        for (device, found) in devices.into_iter().zip(results) {
            let found = found.unwrap();
            assert_eq!(found.source, Source::Linearizable);
            fleet::assert_hub(device, found.hub.as_bytes());
        }
    })
}
