//! Runs the `kvs` command line and captures its output.

use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::Node;

/// Returns `KVS_TEST_BIN` if it is set, and this build's binary otherwise.
pub fn binary() -> OsString {
    std::env::var_os("KVS_TEST_BIN").unwrap_or_else(|| {
        // Cargo puts the binary in a directory above the tests. Only those are told where.
        let test = std::env::current_exe().expect("this program has a path");
        let mut places = test.ancestors().skip(1).map(|dir| dir.join("kvs"));
        places.find(|it| it.is_file()).expect("kvs has been built, or KVS_TEST_BIN is set").into()
    })
}

/// Returns the binary of the previous release, if `KVS_TEST_OLD_BIN` names one.
pub fn old_binary() -> Option<OsString> {
    std::env::var_os("KVS_TEST_OLD_BIN")
}

/// The output and the exit status of a command.
#[derive(Debug)]
pub struct Ended {
    pub code: i32,
    pub out: Vec<u8>,
    pub err: String,
}

/// Creates a command that inherits only the search path and temporary directory.
pub fn clean(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.env_clear();
    for name in ["PATH", "TMPDIR"] {
        if let Some(value) = std::env::var_os(name) {
            command.env(name, value);
        }
    }
    command
}

/// Runs `kvs` with `arguments` and empty standard input.
pub fn kvs<A: AsRef<OsStr>>(arguments: impl IntoIterator<Item = A>) -> Ended {
    kvs_with(arguments, b"")
}

/// Runs `kvs` with `arguments` and `input` on standard input.
pub fn kvs_with<A: AsRef<OsStr>>(arguments: impl IntoIterator<Item = A>, input: &[u8]) -> Ended {
    let mut command = clean(binary());
    command.args(arguments);
    finish(command, input)
}

/// Runs a client command on `node`.
pub fn on(node: &Node, arguments: &[&str]) -> Ended {
    on_with(node, arguments, b"")
}

/// Runs a client command on `node` with `input` on standard input.
pub fn on_with(node: &Node, arguments: &[&str], input: &[u8]) -> Ended {
    let url = ["--url", node.url()];
    kvs_with(url.iter().chain(arguments), input)
}

/// Creates a command that runs a shell script in an 80-column terminal, for at most a minute.
/// In the script, `$KVS` is a client of the node at `url`.
pub fn in_terminal(url: &str, script: &str) -> Command {
    let mut command = clean("timeout");
    command.args(["60", "script", "-qec", &format!("stty cols 80 rows 24; {script}"), "/dev/null"]);
    command.env("KVS", binary()).env("KVS_URL", url);
    command
}

/// Runs `command` to completion.
pub fn finish(mut command: Command, input: &[u8]) -> Ended {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the command starts");
    let mut stdin = child.stdin.take().expect("its standard input");
    let ended = std::thread::scope(|scope| {
        // The command may close stdin without reading it.
        scope.spawn(move || drop(stdin.write_all(input)));
        child.wait_with_output().expect("the command ends")
    });
    let err = String::from_utf8(ended.stderr).expect("messages are text");
    let code = ended.status.code().unwrap_or_else(|| panic!("{}\n{err}", ended.status));
    assert!(!err.contains("panicked"), "{err}");
    Ended { code, out: ended.stdout, err }
}

impl Ended {
    /// Asserts the exit status.
    #[track_caller]
    pub fn expect(self, code: i32) -> Self {
        assert_eq!(self.code, code, "{}\n{}", self.text(), self.err);
        self
    }

    /// Asserts the exit status, and one line on standard error that contains all of `words`.
    #[track_caller]
    pub fn failed(self, code: i32, words: &[&str]) -> Self {
        let this = self.expect(code);
        assert_eq!(this.err.trim_end().lines().count(), 1, "{}", this.err);
        for word in words {
            assert!(this.err.contains(word), "{word:?} is missing: {}", this.err);
        }
        this
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.out).into_owned()
    }

    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.out).unwrap_or_else(|e| panic!("no JSON ({e}): {self:?}"))
    }
}

/// The permission bits of the file at `path`.
pub fn mode(path: &Path) -> u32 {
    use std::os::unix::fs::PermissionsExt;
    std::fs::metadata(path).expect("the file is there").permissions().mode() & 0o777
}
