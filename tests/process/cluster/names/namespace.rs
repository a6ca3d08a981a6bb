//! Runs one test in its own network and mount namespaces, with its own host names and firewall.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::{env, fs};

use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};

use crate::security::secure_clients::KillOnDrop;

const INSIDE: &str = "BERTH_TEST_NAMESPACE";

/// Addresses that drop all packets. The resolver sorts them before the addresses of a cluster.
pub const SILENT_V4: &str = "127.0.0.2";
pub const SILENT_V6: &str = "::1";
/// An address at a round trip of 225 ms. It leads to listeners at [`FAR_LISTENER`].
pub const FAR: &str = "10.9.0.2";
pub const FAR_LISTENER: &str = "10.9.0.1";

/// Returns each packet of the device `far` after half a round trip, with its addresses swapped. Not all kernels have netem.
const REFLECTOR: &str = r#"
import fcntl, os, struct, threading
tun = os.open("/dev/net/tun", os.O_RDWR)
fcntl.ioctl(tun, 0x400454CA, struct.pack("16sH", b"far", 0x1001))
print(flush=True)
while packet := os.read(tun, 65536):
    if packet[0] >> 4 == 4:
        threading.Timer(0.1125, os.write, [tun, packet[:12] + packet[16:20] + packet[12:16] + packet[20:]]).start()
"#;

pub struct Namespace {
    files: TempDir,
}

impl Namespace {
    /// Runs the test that defines `marker` again in new namespaces. Returns `None` in the outer process.
    ///
    /// Without root, the test is skipped, unless `BERTH_MOUNTS` is set.
    pub fn enter<F: Fn()>(_marker: F) -> Option<Self> {
        if env::var_os(INSIDE).is_some() {
            return Some(Self::set_up());
        }
        let unshare = || {
            let mut command = Command::new("unshare");
            command.args(["--net", "--mount"]).env(INSIDE, "1");
            command
        };
        if !unshare().args(["nft", "list", "tables"]).output().is_ok_and(|ran| ran.status.success()) {
            let required = env::var_os("BERTH_MOUNTS").is_some_and(|set| !set.is_empty());
            assert!(!required, "BERTH_MOUNTS is set, but namespaces or nftables are unavailable");
            println!("SKIPPED: namespaces or nftables are unavailable");
            return None;
        }
        let path = std::any::type_name::<F>().trim_end_matches("::{{closure}}");
        let test = path.split_once("::").unwrap().1;
        let output =
            unshare().arg(env::current_exe().unwrap()).args(["--exact", test, "--nocapture"]).output();
        let output = output.unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(text.contains("ok. 1 passed"), "{text}");
        None
    }

    fn set_up() -> Self {
        let namespace = Self { files: TempDir::new().unwrap() };
        for (file, text) in [
            ("hosts", ""),
            ("resolv.conf", "nameserver 127.0.0.53\n"),
            ("nsswitch.conf", "hosts: files dns\n"),
        ] {
            let path = namespace.files.path().join(file);
            fs::write(&path, text).unwrap();
            shell(&format!("mount --bind {} /etc/{file}", path.display()));
        }
        shell("ip link set lo up; nft add table inet test");
        shell("nft add chain inet test input '{ type filter hook input priority 0; }'");
        namespace.heal();
        namespace
    }

    /// Replaces all names. Each line is `ADDRESS NAME...`. The lookup of any other name fails.
    pub fn publish(&self, lines: &[String]) {
        fs::write(self.files.path().join("hosts"), lines.join("\n") + "\n").unwrap();
    }

    /// Drops the packets that an nftables expression matches.
    pub fn drop_packets(&self, expression: &str) {
        shell(&format!("nft add rule inet test input {expression} drop"));
    }

    /// Undoes [`Self::drop_packets`].
    pub fn heal(&self) {
        shell("nft flush chain inet test input");
        self.drop_packets(&format!("ip daddr {SILENT_V4}"));
        self.drop_packets(&format!("ip6 daddr {SILENT_V6}"));
    }

    /// Makes [`FAR`] reachable until the result is dropped.
    pub fn add_far_address(&self) -> KillOnDrop {
        let reflector = Command::new("python3").args(["-c", REFLECTOR]).stdout(Stdio::piped()).spawn();
        let mut reflector = KillOnDrop(reflector.unwrap());
        BufReader::new(reflector.0.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        shell(&format!("ip address add {FAR_LISTENER}/24 dev far; ip link set far up"));
        reflector
    }
}

/// Makes `upstream` reachable at `address`.
pub async fn forward(address: &str, upstream: SocketAddr) {
    let listener = TcpListener::bind(address).await.unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut server = TcpStream::connect(upstream).await?;
                client.set_nodelay(true).and(server.set_nodelay(true))?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
}

fn shell(script: &str) {
    assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
}
