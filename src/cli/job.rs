//! Runs a command in its own process group, which cannot outlive this process.
//!
//! The kernel's parent-death signal only reaches the command itself. A small shell script, the
//! guard, therefore waits on a pipe and kills the whole group if this process disappears.
//!
//! Two steps must happen in another process. Running code between `fork` and `exec` is unsafe, so
//! they start `kvs` again with an internal argument instead. See [`run_internal_step`].

use std::ffi::OsString;
use std::fs::File;
use std::future::poll_fn;
use std::io::{self, IsTerminal, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::task::Poll;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, getpgrp, getpid, getppid, kill_process,
    kill_process_group, set_child_subreaper, set_parent_process_death_signal,
    test_kill_process_group, wait, waitpid,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;

use super::error::{CliError, Result};
use super::output::Format;

const LAUNCH: &str = "--internal-launch";
const RETURN_TERMINAL: &str = "--internal-return-terminal";

/// Kills group `$1` unless it reads a line first, then runs its other arguments to return the
/// terminal. A background process can only do that while it ignores SIGTTOU.
const GUARD: &str =
    r#"trap '' HUP INT QUIT TERM TTOU; read -r _ || kill -s KILL -- "-$1"; shift; exec "$@""#;

const FORWARDED: [Signal; 8] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::WINCH,
];
/// These only wake us up. Being suspended would leave the command running unsupervised.
const ABSORBED: [Signal; 4] = [Signal::CHILD, Signal::TSTP, Signal::TTIN, Signal::TTOU];

/// How often to check for changes that raise no signal, such as being moved to the foreground.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A running command and its process group. Dropping it kills whatever is left of the group.
pub struct Job {
    /// Also the command's process ID.
    group: Pid,
    guard: Child,
    signals: Vec<(Signal, unix::Signal)>,
    terminal: Option<File>,
    wants_terminal: bool,
    /// Whether this process has received SIGINT.
    interrupted: bool,
    /// Set once the command itself has exited.
    status: Option<WaitStatus>,
}

impl Job {
    /// Sets up the command, which does not start until [`Self::wait`] is called. If it cannot be
    /// executed, it prints an error in `format` and exits with status 2.
    pub fn new(command: &[OsString], env: &[(&str, &str)], format: Format) -> io::Result<Self> {
        let number = |pid: Pid| pid.as_raw_nonzero().to_string();
        // adopt orphans, because a zombie that nobody reaps would stay in the group forever
        set_child_subreaper(Some(getpid()))?;
        let format = if format == Format::Json { "json" } else { "text" };
        let mut launcher = Command::new("/proc/self/exe");
        launcher.args([LAUNCH, &number(getpid()), format]).args(command).envs(env.iter().copied());
        let group = Pid::from_child(&launcher.process_group(0).spawn()?);
        if !waitpid(Some(group), WaitOptions::UNTRACED)?.is_some_and(|(_, state)| state.stopped()) {
            return Err(io::Error::other("its process exited prematurely"));
        }
        // install handlers after spawning, so the command inherits ignored signals, as with `nohup`
        let mut signals = Vec::new();
        for signal in FORWARDED.into_iter().chain(ABSORBED) {
            signals.push((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        }
        let terminal = File::open("/dev/tty").ok();
        let mut guard = Command::new("/bin/sh");
        guard.args(["-c", GUARD, "guard", &number(group)]).process_group(0);
        if terminal.is_some() {
            guard.arg(std::env::current_exe()?);
            guard.args([RETURN_TERMINAL, &number(group), &number(getpgrp())]);
        }
        let guard =
            guard.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        // in a pipeline, leave the terminal to the other commands until this one tries to use it
        let wants_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
        Ok(Self {
            group,
            guard,
            signals,
            terminal,
            wants_terminal,
            interrupted: false,
            status: None,
        })
    }

    /// Forwards signals until the group is empty, then returns the command's exit status as a shell
    /// would report it. Safe to cancel and call again.
    pub async fn wait(&mut self) -> u8 {
        self.offer_terminal();
        self.signal(Signal::CONT);
        loop {
            self.reap();
            if let Some(status) = self.status.filter(|_| self.is_empty()) {
                let signal = status.terminating_signal();
                if signal == Some(Signal::INT.as_raw())
                    && !self.interrupted
                    && self.terminal_of(self.group).is_some()
                {
                    // Ctrl-C only reached the command, but is also meant for a calling script
                    let _ = kill_process_group(getpgrp(), Signal::INT);
                }
                let code = status.exit_status().or(signal.map(|signal| 128 + signal));
                return code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1);
            }
            self.offer_terminal();
            let next = poll_fn(|context| {
                let received = self.signals.iter_mut().find_map(|(signal, stream)| {
                    stream.poll_recv(context).is_ready().then_some(*signal)
                });
                received.map_or(Poll::Pending, Poll::Ready)
            });
            let received = timeout(POLL_INTERVAL, next).await.ok();
            if received == Some(Signal::TSTP) {
                // Ctrl-Z has stopped the other commands in our pipeline
                self.resume_in_foreground(getpgrp());
            } else if let Some(signal) = received.filter(|signal| FORWARDED.contains(signal)) {
                self.interrupted |= signal == Signal::INT;
                self.signal(signal);
                if signal != Signal::WINCH {
                    // a stopped process cannot act on the signal
                    self.signal(Signal::CONT);
                }
            }
        }
    }

    /// Sends a signal to every process in the group.
    pub fn signal(&self, signal: Signal) {
        // the group may be empty already
        let _ = kill_process_group(self.group, signal);
    }

    fn is_empty(&self) -> bool {
        test_kill_process_group(self.group) == Err(Errno::SRCH)
    }

    /// Handles all children that have exited or stopped.
    fn reap(&mut self) {
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG | WaitOptions::UNTRACED) {
            if status.stopped() {
                // Programs like `top` turn both SIGTTOU and Ctrl-Z into SIGSTOP, so the signal does
                // not tell us whether the command is waiting for the terminal.
                self.wants_terminal = true;
                self.resume_in_foreground(self.group);
            } else if pid == self.group {
                self.status = Some(status);
            }
        }
    }

    /// Resumes `group` if it has the terminal, which would otherwise hang.
    fn resume_in_foreground(&self, group: Pid) {
        if self.terminal_of(group).is_some() {
            let _ = kill_process_group(group, Signal::CONT);
        }
    }

    /// Returns the terminal if `group` is in its foreground.
    fn terminal_of(&self, group: Pid) -> Option<&File> {
        self.terminal.as_ref().filter(|terminal| tcgetpgrp(terminal) == Ok(group))
    }

    /// Moves the command to the foreground if it needs the terminal and we have it.
    fn offer_terminal(&self) {
        if self.wants_terminal
            && let Some(terminal) = self.terminal_of(getpgrp())
            && tcsetpgrp(terminal, self.group).is_ok()
        {
            self.signal(Signal::CONT);
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        if let Some(mut pipe) = self.guard.stdin.take()
            && self.is_empty()
        {
            let _ = pipe.write_all(b"\n");
        }
        let _ = self.guard.wait();
    }
}

/// Runs the step that a [`Job`] started this process for, and returns its result with the format
/// for errors. Returns `None` for ordinary arguments.
pub fn run_internal_step(arguments: &[OsString]) -> Option<(Result, Format)> {
    let pid = |text: &OsString| Pid::from_raw(text.to_str()?.parse().ok().filter(|n| *n > 0)?);
    match arguments {
        [step, parent, format, program, arguments @ ..] if step == LAUNCH => {
            let launched = launch(pid(parent)?, Command::new(program).args(arguments));
            let format = if format == "json" { Format::Json } else { Format::Text };
            Some((launched.map_err(CliError::file("run", program.as_ref())), format))
        }
        [step, from, to] if step == RETURN_TERMINAL => {
            Some((return_terminal(pid(from)?, pid(to)?).map_err(CliError::usage), Format::Text))
        }
        _ => None,
    }
}

/// Pauses until `parent` has started the guard, then replaces this process with `command`.
fn launch(parent: Pid, command: &mut Command) -> io::Result<()> {
    set_parent_process_death_signal(Some(Signal::KILL))?;
    if getppid() != Some(parent) {
        return Err(io::Error::other("`kvs lock` has exited"));
    }
    kill_process(getpid(), Signal::STOP)?;
    Err(command.exec())
}

fn return_terminal(from: Pid, to: Pid) -> io::Result<()> {
    let terminal = File::open("/dev/tty")?;
    if tcgetpgrp(&terminal)? == from {
        tcsetpgrp(&terminal, to)?;
        // resume any process that tried to use the terminal in the meantime
        kill_process_group(to, Signal::CONT)?;
    }
    Ok(())
}
