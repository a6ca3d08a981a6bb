//! Prints the hub of each device: `cargo run -p berth-client --example resolve -- ID…`
#![allow(clippy::print_stdout, reason = "the example prints its result")]

use berth_client::{
    Client, KeySource, LastKnownFile, LastKnownOptions, Options, ResolveError, Resolver, ResolverOptions,
};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoints = std::env::var("BERTH_ENDPOINTS").unwrap_or_else(|_| "127.0.0.1:7400".to_owned());
    let endpoints: Vec<&str> = endpoints.split(',').collect();
    // Persist results, for use while the cluster is unavailable.
    let file = LastKnownFile {
        path: std::env::temp_dir().join("berth-last-known"),
        key: std::env::var_os("BERTH_KNOWN_KEY")
            .map(|_| KeySource::Environment("BERTH_KNOWN_KEY".to_owned())),
    };
    let last_known = LastKnownOptions { file: Some(file), ..LastKnownOptions::default() };
    let options = ResolverOptions { last_known, ..ResolverOptions::default() };
    let resolver = Resolver::new(Client::connect(&endpoints, Options::default())?, options)?;

    // Share one resolver across a service, so that concurrent lookups are batched.
    let tasks: Vec<_> = std::env::args()
        .skip(1)
        .map(|id| {
            let resolver = resolver.clone();
            tokio::spawn(async move { (resolver.resolve(&id).await, id) })
        })
        .collect();
    for task in tasks {
        match task.await? {
            (Ok(at), id) => println!("{id}: {} ({:?}, at most {:?} old)", at.hub, at.source, at.age),
            (Err(ResolveError::NoHub(no_hub)), _) => println!("{no_hub}"),
            (Err(ResolveError::Failed(error)), id) => println!("{id}: {error}"),
        }
    }
    resolver.save().await?;
    Ok(())
}
