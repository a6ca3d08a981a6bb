//! `berth restore`: writes a new data directory from a backup.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use berth_auth::tls::Tls;
use berth_backup::file::Backup;
use berth_commands::failure::Failure;
use berth_commands::options::GlobalArgs;
use berth_commands::screen::Screen;
use berth_consensus::raft::{Clock, SystemClock};
use berth_server::config::{Config, Settings};
use berth_store::disk::Replacement;
use clap::Args;

use crate::backup::{SourceArgs, describe, format_time, print, refused};
use crate::rebuild::{NewNode, find_live_peers, is_quorum, load_tls, names};

/// Flags of `berth restore`.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    source: SourceArgs,
    /// Data directory to write; it must be empty or missing
    #[arg(long, env = "BERTH_DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf,
    /// Name of the restored node
    #[arg(long, env = "BERTH_NODE_NAME", value_name = "NAME", default_value = "n1")]
    node_name: String,
    /// Make a copy for tests; it has a new cluster ID and never writes to Azure
    #[arg(long)]
    as_new_cluster: bool,
}

pub(crate) async fn run(common: &GlobalArgs, args: RestoreArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let started_ms = SystemClock.now_ms();
    let settings = Settings { node_name: Some(args.node_name.clone()), ..Settings::default() };
    Config::from_settings(settings).map_err(|error| Failure::usage(error.to_string()))?;
    // Fail before a long download. The check is repeated under the lock.
    if !Replacement::is_unfinished(&args.data_dir) {
        check_empty(&args.data_dir)?;
    }
    let tls = load_tls(common)?;
    let (source, backup) = args.source.load().await?;
    if !args.as_new_cluster {
        check_clock(&backup)?;
        check_cluster_is_down(&backup, tls).await?;
    }
    let files = Replacement::begin(&args.data_dir).map_err(refused)?;
    check_empty(&args.data_dir)?;

    let (summary, description) = describe(&source, &backup);
    let node = NewNode {
        name: args.node_name,
        is_new_cluster: args.as_new_cluster,
        started_ms,
        ..NewNode::default()
    };
    let (result, mut object) = node.write(backup.image, files, &args.data_dir).await?;
    object["backup"] = description;
    let missing =
        "Later writes are missing. Repeat any topology changes and cut-overs since then.".to_owned();
    print(screen, &[vec![summary, missing], result].concat(), &object)
}

fn check_empty(dir: &Path) -> Result<(), Failure> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(|error| Failure::file("list", dir, &error))?,
    };
    match entries.flatten().map(|entry| entry.file_name()).find(|name| name != "LOCK" && name != "lost+found")
    {
        None => Ok(()),
        Some(name) => Err(refused(format!(
            "{} is not empty: it contains {}. Move its contents away or choose another --data-dir. If it has a \
             node's intact data, `berth recover` keeps more writes than a backup",
            dir.display(),
            name.display()
        ))),
    }
}

fn check_clock(backup: &Backup) -> Result<(), Failure> {
    let (now, created) = (SystemClock.now_ms(), backup.header.created_ms);
    if now / 1_000 >= created / 1_000 {
        return Ok(());
    }
    Err(refused(format!(
        "this machine's clock ({}) is before the backup's time ({}); correct the clock, because it determines the \
         new epochs",
        format_time(now),
        format_time(created)
    )))
}

async fn check_cluster_is_down(backup: &Backup, tls: Option<Tls>) -> Result<(), Failure> {
    let peers = find_live_peers(&backup.image, tls).await?;
    if is_quorum(&backup.image, &peers.iter().map(|peer| peer.id).collect()) {
        return Err(refused(format!(
            "a majority of the backup's cluster is running ({}). Stop its nodes to replace it, or make a copy for \
             tests with --as-new-cluster",
            names(&peers)
        )));
    }
    if !peers.is_empty() {
        return Err(refused(format!(
            "part of the backup's cluster is running ({}) and may have newer data. To keep that data, stop the node and \
             run `berth recover` there. To discard it, stop the node and repeat this command",
            names(&peers)
        )));
    }
    Ok(())
}
