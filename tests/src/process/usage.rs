//! Reads the memory and CPU use of processes from `/proc`.

use std::time::Duration;
use std::{fmt, fs};

use super::Cluster;

/// The unit of the times in `/proc/PID/stat`.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The memory use of a process, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Memory {
    pub resident: u64,
    /// The resident memory that no file backs. The rest is mostly the program's code.
    pub private: u64,
    /// The highest resident memory so far.
    pub peak: u64,
}

impl Cluster {
    pub fn memory(&self, index: usize) -> Memory {
        Memory::of(self.pid(index))
    }

    pub fn cpu_time(&self, index: usize) -> Duration {
        cpu_time(self.pid(index))
    }
}

/// Returns the user and system time of a process.
pub fn cpu_time(pid: u32) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("a process");
    // The times are the 12th and 13th fields after the name, which can contain spaces.
    let (_, fields) = stat.rsplit_once(')').expect("a process name");
    let times = fields.split_whitespace().skip(11).take(2);
    CLOCK_TICK * times.map(|ticks| ticks.parse::<u32>().expect("a number of ticks")).sum::<u32>()
}

impl Memory {
    pub fn of(pid: u32) -> Self {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("a process");
        let bytes = |field: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(field)).expect("a memory size");
            1_024 * line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number of kB")
        };
        Self { resident: bytes("VmRSS:"), private: bytes("RssAnon:"), peak: bytes("VmHWM:") }
    }
}

impl fmt::Display for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [resident, private, peak] =
            [self.resident, self.private, self.peak].map(|bytes| bytes / 1_000_000);
        write!(f, "{resident} MB resident, {private} MB private, {peak} MB at the peak")
    }
}
