//! Runs a command in its own process group, which cannot outlive this process.
//!
//! The kernel's parent-death signal only reaches the command itself. A small shell script, the
//! guard, therefore waits on a pipe and kills the whole group if this process disappears.
//!
//! Descendants that leave the group are found through `/proc`. They are signaled and awaited too,
//! but the guard does not know about them.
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

use procfs::process::{self, Stat, all_processes};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, WaitStatus, getpgrp, getpid, getppid, kill_process,
    kill_process_group, set_child_subreaper, set_parent_process_death_signal,
    test_kill_process_group, wait, waitpid,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::signal::unix::{self, SignalKind};
use tokio::time::timeout;

use crate::error::{CliError, Result};
use crate::output::Format;

const LAUNCH: &str = "--internal-launch";
const RETURN_TERMINAL: &str = "--internal-return-terminal";

/// Kills group `$1` unless it reads a line first, then runs its other arguments to return the
/// terminal. A background process can only do that while it ignores SIGTTOU.
const GUARD: &str = concat!(
    "trap '' HUP INT QUIT TERM USR1 USR2 ALRM TTOU; ",
    r#"read -r _ || kill -s KILL -- "-$1"; shift; exec "$@""#
);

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

/// A running command and its descendants. Dropping it kills whatever is left of its group.
pub(crate) struct ChildJob {
    /// Also the command's process ID.
    group: Pid,
    /// `None` once the group is empty, because its ID may then be reused.
    guard: Option<Child>,
    /// Processes that were our descendants before the command started, such as `> >(tee log)`.
    inherited: Vec<Pid>,
    /// The variables that the command was given.
    env: Vec<(OsString, OsString)>,
    signals: Vec<(Signal, unix::Signal)>,
    terminal: Option<File>,
    wants_terminal: bool,
    /// Whether this process has received SIGINT.
    interrupted: bool,
    /// Set once the command itself has exited.
    status: Option<WaitStatus>,
}

impl ChildJob {
    /// Sets up the command, which does not start until [`Self::wait`] is called. If it cannot be
    /// executed, it prints an error in `format` and exits with status 2.
    pub(crate) fn new(
        command: &[OsString],
        env: &[(&str, &str)],
        format: Format,
    ) -> io::Result<Self> {
        let number = |pid: Pid| pid.as_raw_nonzero().to_string();
        let inherited = descendants(&[]).iter().map(|process| process.id).collect();
        // Adopt orphans, so that we can find and reap them.
        set_child_subreaper(Some(getpid()))?;
        let format = if format == Format::Json { "json" } else { "text" };
        let mut launcher = Command::new("/proc/self/exe");
        launcher.args([LAUNCH, &number(getpid()), format]).args(command).envs(env.iter().copied());
        let group = Pid::from_child(&launcher.process_group(0).spawn()?);
        if !waitpid(Some(group), WaitOptions::UNTRACED)?.is_some_and(|(_, state)| state.stopped()) {
            return Err(io::Error::other("its process exited prematurely"));
        }
        // Install handlers after spawning, so the command inherits ignored signals (`nohup`).
        let mut signals = Vec::new();
        for signal in FORWARDED.into_iter().chain(ABSORBED) {
            signals.push((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        }
        let terminal = File::open("/dev/tty").ok();
        let mut guard = Command::new("/bin/sh");
        guard.args(["-c", GUARD, "guard", &number(group)]).process_group(0);
        guard.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        if terminal.is_some() {
            // Pass the binary as a descriptor, since an upgrade may have replaced the file.
            let flags = OFlags::PATH | OFlags::CLOEXEC;
            guard.stdout(rustix::fs::open("/proc/self/exe", flags, Mode::empty())?);
            guard.args(["/proc/self/fd/1", RETURN_TERMINAL, &number(group), &number(getpgrp())]);
        }
        let guard = Some(guard.spawn()?);
        // In a pipeline, leave the terminal to the other commands until this one tries to use it.
        let wants_terminal = io::stdin().is_terminal() && io::stdout().is_terminal();
        Ok(Self {
            group,
            guard,
            inherited,
            env: env.iter().map(|(name, value)| (name.into(), value.into())).collect(),
            signals,
            terminal,
            wants_terminal,
            interrupted: false,
            status: None,
        })
    }

    /// Forwards signals until the command and all of its descendants have exited, then returns its
    /// exit status as a shell would report it. Safe to cancel and call again.
    pub(crate) async fn wait(&mut self) -> u8 {
        self.offer_terminal();
        self.signal(Signal::CONT);
        loop {
            self.reap();
            if self.guard.is_some() && self.status.is_some() && self.is_empty() {
                let had_terminal = self.terminal_of(self.group).is_some();
                self.stop_guard();
                if had_terminal && self.died_of_interrupt() && !self.interrupted {
                    // Ctrl-C only reached the group. It is also meant for a calling script, and for
                    // the strays, to which we will forward it.
                    let _ = kill_process_group(getpgrp(), Signal::INT);
                }
            }
            if let Some(status) = self.status
                && self.guard.is_none()
                && self.escaped_descendants().is_empty()
            {
                let signal = status.terminating_signal();
                let code = status.exit_status().or(signal.map(|signal| 128 + signal));
                return code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1);
            }
            self.offer_terminal();
            let next = poll_fn(|context| {
                for (signal, stream) in &mut self.signals {
                    if stream.poll_recv(context).is_ready() {
                        return Poll::Ready(*signal);
                    }
                }
                Poll::Pending
            });
            let received = timeout(POLL_INTERVAL, next).await.ok();
            if received == Some(Signal::TSTP) {
                // Ctrl-Z has stopped the other commands in our pipeline.
                self.resume_in_foreground(getpgrp());
            } else if let Some(signal) = received.filter(|signal| FORWARDED.contains(signal)) {
                self.interrupted |= signal == Signal::INT;
                self.signal(signal);
                if signal != Signal::WINCH {
                    // A stopped process cannot act on the signal.
                    self.signal(Signal::CONT);
                }
            }
        }
    }

    /// Kills the command and its descendants, and waits for them to disappear.
    pub(crate) async fn kill(&mut self) {
        self.signal(Signal::KILL);
        // A stray may have forked just before the signal reached it.
        while timeout(POLL_INTERVAL, self.wait()).await.is_err() {
            self.signal(Signal::KILL);
        }
    }

    /// Sends a signal to the command and its descendants.
    pub(crate) fn signal(&self, signal: Signal) {
        // Any of them may have exited already.
        if self.guard.is_some() {
            let _ = kill_process_group(self.group, signal);
        }
        for stray in self.escaped_descendants() {
            let _ = kill_process(stray.id, signal);
        }
    }

    /// Whether the command was killed by SIGINT.
    pub(crate) fn died_of_interrupt(&self) -> bool {
        self.status.and_then(WaitStatus::terminating_signal) == Some(Signal::INT.as_raw())
    }

    /// Returns the descendants that have left the group, for example under `timeout` or `setsid`.
    fn escaped_descendants(&self) -> Vec<Process> {
        let mut unrelated = self.inherited.clone();
        unrelated.extend(self.guard.as_ref().map(Pid::from_child));
        let mut found = descendants(&unrelated);
        found.retain(|process| process.group != Some(self.group));
        // We also adopt the orphans of inherited processes. Only the environment tells them apart.
        found.retain(|process| self.inherited.is_empty() || process.has_env(&self.env));
        found
    }

    /// Has the guard kill whatever is left of the group and return the terminal.
    fn stop_guard(&mut self) {
        let Some(mut guard) = self.guard.take() else { return };
        if let Some(mut pipe) = guard.stdin.take()
            && self.is_empty()
        {
            let _ = pipe.write_all(b"\n");
        }
        let _ = guard.wait();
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
            && self.guard.is_some()
            && let Some(terminal) = self.terminal_of(getpgrp())
            && tcsetpgrp(terminal, self.group).is_ok()
        {
            self.signal(Signal::CONT);
        }
    }
}

impl Drop for ChildJob {
    fn drop(&mut self) {
        self.stop_guard();
    }
}

struct Process {
    id: Pid,
    parent: Pid,
    /// `None` if the group belongs to an outer PID namespace.
    group: Option<Pid>,
}

impl Process {
    fn of(stat: &Stat) -> Option<Self> {
        Some(Self { id: to_pid(stat.pid)?, parent: to_pid(stat.ppid)?, group: to_pid(stat.pgrp) })
    }

    fn has_env(&self, variables: &[(OsString, OsString)]) -> bool {
        let all = process::Process::new(self.id.as_raw_nonzero().get()).and_then(|it| it.environ());
        let all = all.unwrap_or_default();
        variables.iter().all(|(name, value)| all.get(name) == Some(value))
    }
}

/// `/proc` shows -1 for the group of a process that is exiting, which `Pid::from_raw` does not allow.
fn to_pid(number: i32) -> Option<Pid> {
    Pid::from_raw(number.max(0))
}

/// Lists this process's descendants, including zombies, but not `skipped` or their descendants.
fn descendants(skipped: &[Pid]) -> Vec<Process> {
    descendants_of(Some(getpid()), skipped)
}

/// Kills the descendants of a process, whichever group they are in.
pub(crate) fn kill_descendants(ancestor: Option<Pid>) {
    for process in descendants_of(ancestor, &[]) {
        // It may have exited already.
        let _ = kill_process(process.id, Signal::KILL);
    }
}

fn descendants_of(ancestor: Option<Pid>, skipped: &[Pid]) -> Vec<Process> {
    // The IDs are meaningless if `/proc` belongs to another PID namespace.
    let own = process::Process::myself().ok().and_then(|own| Pid::from_raw(own.pid));
    let mut parents = Vec::from_iter(ancestor.filter(|_| own == Some(getpid())));
    let all = all_processes().into_iter().flatten().flatten();
    let mut all: Vec<_> = all.filter_map(|it| Process::of(&it.stat().ok()?)).collect();
    let mut found = Vec::new();
    while let Some(parent) = parents.pop() {
        for child in all.extract_if(.., |it| it.parent == parent && !skipped.contains(&it.id)) {
            parents.push(child.id);
            found.push(child);
        }
    }
    found
}

/// Ends this process with SIGINT, and only returns if that fails. If it exited normally, bash would
/// assume that Ctrl-C had been handled and continue the calling script.
pub(crate) fn die_of_interrupt() {
    // `exec` is the only safe way to remove our signal handler.
    let _ = Command::new("/bin/sh").args(["-c", "kill -s INT $$; exit 130"]).exec();
}

/// Runs the step that a [`ChildJob`] started this process for, and returns its result with the format
/// for errors. Returns `None` for ordinary arguments.
pub(crate) fn run_internal_step(arguments: &[OsString]) -> Option<(Result, Format)> {
    let pid = |text: &OsString| to_pid(text.to_str()?.parse().ok()?);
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
        // Resume any process that tried to use the terminal in the meantime.
        kill_process_group(to, Signal::CONT)?;
    }
    Ok(())
}
