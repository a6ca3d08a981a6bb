//! Benchmarks the paged tables: memory use, reads, writes, checkpoints, disk use and reopening.
//!
//! Run `cargo bench -p berth-store --bench pages -- [ROWS] [CHECKPOINTS]`. The defaults are 3,000,000 rows
//! and 12 checkpoints. A row has a 16-byte key and a 28-byte value. Rates are per second of CPU time.

use berth_store::disk::{self, DataDir, OpenOptions};
use berth_store::pages::{HashKey, Pages, RootReader, TableId, page_hash};
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Rows per publish, equivalent to one full log entry.
const BATCH_ROWS: u64 = 1_000;
/// Reader threads during the write benchmark. Each thread that has loaded a root makes publishing slower.
const READERS: usize = 8;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

fn row_hash(key: &HashKey, _table: TableId, row_key: &[u8]) -> u64 {
    page_hash(key, row_key)
}

fn key(number: u64) -> [u8; 16] {
    let mut key = *b"device-000000000";
    let mut remaining = number;
    for digit in key.iter_mut().rev().take(9) {
        *digit = b'0' + (remaining % 10) as u8;
        remaining /= 10;
    }
    key
}

/// A deterministic random number generator.
struct XorShift(u64);

impl XorShift {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

fn main() -> Result<()> {
    // Skip non-numeric arguments, because Cargo adds `--bench`.
    let mut numbers = std::env::args().skip(1).filter_map(|argument| argument.parse::<u64>().ok());
    let rows = numbers.next().unwrap_or(3_000_000);
    let checkpoints = numbers.next().unwrap_or(12);
    let mut out = std::io::stdout();
    let mut rng = XorShift(0x9E37_79B9_7F4A_7C15);
    let mut pages = Pages::new(HashKey([7; 16]), row_hash, ());

    let base = resident_bytes()?;
    let mut first_quarter_bytes = 0;
    for quarter in 0..4 {
        let started = cpu_time()?;
        for first in (rows * quarter / 4..rows * (quarter + 1) / 4).step_by(BATCH_ROWS as usize) {
            let last = (first + BATCH_ROWS).min(rows * (quarter + 1) / 4);
            put(&mut pages, first..last, 1)?;
        }
        let resident = resident_bytes()?;
        if quarter == 0 {
            first_quarter_bytes = resident;
        }
        let per_second = per_second(rows / 4, cpu_time()? - started);
        writeln!(out, "insert quarter {quarter}: {per_second}/s, resident {} MB", resident >> 20)?;
    }
    let root = Arc::clone(pages.root());
    let page_count = root.page_count(TableId::Devices);
    writeln!(
        out,
        "pages: {page_count}, mean {} B; live {:.1} B/row; resident {:.1} B/row, marginal {:.1} B/row",
        root.live_bytes() / u64::from(page_count),
        root.live_bytes() as f64 / rows as f64,
        resident_bytes()?.saturating_sub(base) as f64 / rows as f64,
        resident_bytes()?.saturating_sub(first_quarter_bytes) as f64 / (rows - rows / 4) as f64,
    )?;
    drop(root);

    bench_get(&mut out, &pages.published(), rows, &mut rng)?;
    bench_overwrite(&mut out, "one thread", &mut pages, rows, &mut rng)?;
    with_readers(&pages.published(), || {
        bench_overwrite(&mut out, "beside readers", &mut pages, rows, &mut rng)
    })?;
    writeln!(
        out,
        "after overwrites: resident {:.1} B/row",
        (resident_bytes()?.saturating_sub(base)) as f64 / rows as f64
    )?;
    bench_disk(&mut out, pages, rows, checkpoints, &mut rng)
}

fn put(pages: &mut Pages<()>, numbers: impl Iterator<Item = u64>, fill_byte: u8) -> Result<()> {
    let mut working = pages.working();
    for number in numbers {
        let key = key(number);
        let hash = working.hash_of(TableId::Devices, &key);
        working.put(TableId::Devices, hash, &key, &[fill_byte; 28])?;
    }
    working.publish(());
    Ok(())
}

fn bench_get(out: &mut impl Write, published: &RootReader<()>, rows: u64, rng: &mut XorShift) -> Result<()> {
    let root = published.root();
    let (started, mut found, gets) = (cpu_time()?, 0_u64, 3_000_000);
    for _ in 0..gets {
        let key = key(rng.below(rows));
        found += u64::from(root.get(TableId::Devices, root.hash_of(TableId::Devices, &key), &key).is_some());
    }
    writeln!(out, "get: {}/s, {found} of {gets} found", per_second(gets, cpu_time()? - started))?;
    Ok(())
}

fn bench_overwrite(
    out: &mut impl Write,
    label: &str,
    pages: &mut Pages<()>,
    rows: u64,
    rng: &mut XorShift,
) -> Result<()> {
    let (started, batches) = (cpu_time()?, 1_000);
    for batch in 0..batches {
        put(pages, (0..BATCH_ROWS).map(|_| rng.below(rows)), batch as u8)?;
    }
    let elapsed = cpu_time()? - started;
    writeln!(
        out,
        "overwrite {BATCH_ROWS} and publish, {label}: {}/s",
        per_second(batches * BATCH_ROWS, elapsed)
    )?;
    Ok(())
}

/// Runs `work` alongside idle threads that have each loaded a root once.
fn with_readers(published: &RootReader<()>, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let stop = AtomicBool::new(false);
    let ready = std::sync::Barrier::new(READERS + 1);
    std::thread::scope(|scope| {
        for _ in 0..READERS {
            let (published, stop, ready) = (published.clone(), &stop, &ready);
            scope.spawn(move || {
                let root = published.root();
                let found = root.get(TableId::Devices, 0, b"").is_some();
                drop(root);
                ready.wait();
                while !stop.load(Ordering::Relaxed) && !found {
                    std::thread::park_timeout(Duration::from_millis(10));
                }
            });
        }
        ready.wait();
        let result = work();
        stop.store(true, Ordering::Relaxed);
        result
    })
}

fn bench_disk(
    out: &mut impl Write,
    pages: Pages<()>,
    rows: u64,
    checkpoints: u64,
    rng: &mut XorShift,
) -> Result<()> {
    let path = std::env::current_dir()?.join(format!("bench-pages-{}", std::process::id()));
    let result = checkpoint_and_reopen(out, &path, pages, rows, checkpoints, rng);
    std::fs::remove_dir_all(&path)?;
    result
}

fn checkpoint_and_reopen(
    out: &mut impl Write,
    path: &std::path::Path,
    mut pages: Pages<()>,
    rows: u64,
    checkpoints: u64,
    rng: &mut XorShift,
) -> Result<()> {
    let dir = Arc::new(DataDir::lock(path)?);
    let opened = disk::open(&dir, &OpenOptions::new(row_hash))?;
    let mut checkpointer = opened.checkpointer;
    let disk = checkpointer.disk();
    let mut worst = 0;
    for number in 0..checkpoints {
        let (started, started_cpu) = (Instant::now(), cpu_time()?);
        let root = Arc::clone(pages.root());
        let completed = checkpointer.checkpoint(&root, b"")?;
        drop(root);
        let (elapsed, cpu_elapsed, stats) = (started.elapsed(), cpu_time()? - started_cpu, disk.stats());
        worst = worst.max(stats.amplification_percent());
        writeln!(
            out,
            "checkpoint {number}: {} pages, {} MB in {} ms ({} of the processor); disk {} MB = {:.2} x live{}",
            completed.pages_written,
            completed.bytes_written >> 20,
            elapsed.as_millis(),
            cpu_elapsed.as_millis(),
            stats.disk_bytes >> 20,
            stats.amplification_percent() as f64 / 100.0,
            if completed.rewritten { ", rewritten" } else { "" },
        )?;
        // Change nearly all pages, except in every third round, which changes about a tenth.
        let changed = if number % 3 == 2 { rows / 400 } else { rows / 10 };
        for _ in 0..changed.div_ceil(BATCH_ROWS) {
            put(&mut pages, (0..BATCH_ROWS).map(|_| rng.below(rows)), number as u8)?;
        }
    }
    let digest = checkpointer.checkpoint(pages.root(), b"").map(|_| pages.root().digest())?;
    writeln!(out, "disk after {checkpoints} checkpoints: worst {:.2} x live", worst as f64 / 100.0)?;
    drop((checkpointer, disk, pages));
    let started = Instant::now();
    let opened = disk::open(&dir, &OpenOptions::new(row_hash))?;
    let elapsed = started.elapsed();
    writeln!(
        out,
        "reopen and verify: {} ms, same digest: {}",
        elapsed.as_millis(),
        opened.contents.digest() == digest
    )?;
    Ok(())
}

/// CPU time of this process. It is more stable than wall time on a shared machine.
fn cpu_time() -> Result<Duration> {
    let stat = std::fs::read_to_string("/proc/self/stat")?;
    let (_, after_name) = stat.rsplit_once(')').ok_or("no name in /proc/self/stat")?;
    let mut ticks = 0;
    for field in after_name.split_whitespace().skip(11).take(2) {
        ticks += field.parse::<u64>()?;
    }
    Ok(Duration::from_millis(ticks * 10))
}

fn per_second(count: u64, elapsed: Duration) -> u64 {
    (count as f64 / elapsed.as_secs_f64()) as u64
}

fn resident_bytes() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line =
        status.lines().find(|line| line.starts_with("VmRSS:")).ok_or("no VmRSS in /proc/self/status")?;
    Ok(line.split_whitespace().nth(1).ok_or("no value in VmRSS")?.parse::<u64>()? << 10)
}
