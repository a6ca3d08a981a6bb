//! The `berth bench`, `berth demo`, `berth dev` and `berth emulator` commands.
//!
//! The `berth` crate includes them through its default feature `lab`. This API is internal and unstable.

pub mod bench;
pub mod demo;
pub mod dev;
pub mod emulator;
mod testbed;

/// A running command, which returns its exit code. An `async fn` would be compiled in the crate that awaits it.
pub type CommandFuture<'a> =
    futures_util::future::LocalBoxFuture<'a, Result<u8, berth_commands::failure::Failure>>;

/// Returns the line that `command` prints in a development build.
fn unoptimized_notice(command: &str) -> Option<String> {
    cfg!(debug_assertions).then(|| {
        format!(
            "Rates of this unoptimized build are not representative. Use `cargo run --release -p berth -- {command}`."
        )
    })
}

#[cfg(test)]
#[cfg(debug_assertions)]
mod tests {
    use std::io::{self, Write};
    use std::sync::Arc;

    use berth_commands::options::GlobalArgs;
    use berth_commands::screen::{Screen, StderrHandle};
    use clap::{Parser, Subcommand};
    use parking_lot::Mutex;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        common: GlobalArgs,
        #[command(subcommand)]
        command: Command,
    }

    #[derive(Subcommand)]
    enum Command {
        Demo(demo::DemoArgs),
        Bench(bench::BenchArgs),
    }

    /// Closes at the first flush, like `head -1`. This ends the demo before it starts a node.
    #[derive(Clone, Default)]
    struct Head(Arc<Mutex<String>>);

    impl Write for Head {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().push_str(str::from_utf8(bytes).unwrap());
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Err(io::ErrorKind::BrokenPipe.into())
        }
    }

    /// Returns the stdout and stderr of a command that ends early.
    async fn output(line: &str) -> [String; 2] {
        let Cli { common, command } = Cli::parse_from(line.split(' '));
        let (out, err) = (Head::default(), Head::default());
        let mut screen =
            Screen::new(common.output, Box::new(out.clone()), StderrHandle::new(Box::new(err.clone())));
        let result = match command {
            Command::Demo(args) => demo::run(&common, args, &mut screen).await,
            Command::Bench(args) => bench::run(&common, args, &mut screen).await,
        };
        result.unwrap_err();
        drop(screen);
        [out, err].map(|stream| stream.0.lock().clone())
    }

    #[tokio::test]
    async fn unoptimized_build_qualifies_its_rates() {
        let notice = "Rates of this unoptimized build are not representative. Use `cargo run --release -p berth -- demo`.\n";
        assert_eq!(output("berth demo").await, [notice, ""]);
        assert_eq!(output("berth demo --output json").await, ["", notice]);
        assert_eq!(output("berth bench cutover --devices 0").await, ["", &notice.replace("demo", "bench")]);
    }
}
