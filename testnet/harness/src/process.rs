//! A child process whose output goes to files. A panic message there fails the test.

use std::{
    fs::File,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::ExitStatus,
    thread,
};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tokio::process::{Child, Command};

use crate::{ends, poll_for, wait_timeout};

/// Lines of each output that a failed test shows.
const LOG_LINES: usize = 50;

/// Killed when dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    output: Log,
    log: Log,
}

/// A file that processes append to. It stays readable when its directory is gone.
#[derive(Debug)]
pub(crate) struct Log {
    path: PathBuf,
    file: File,
}

impl Process {
    /// Starts `command`. Its output goes to files that are named after `stem`.
    pub fn spawn(command: &mut Command, stem: &Path) -> Self {
        let [output, log] = ["out", "err"].map(|it| Log::open(stem.with_extension(it)));
        let child = command.stdout(output.writer()).stderr(log.writer()).spawn();
        Self {
            child: child.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}")),
            output,
            log,
        }
    }

    pub fn pid(&self) -> u32 {
        self.child.id().expect("the process is running")
    }

    pub fn signal(&self, signal: Signal) {
        send_signal(&self.child, signal);
    }

    /// `kill -9`. Panics if the process has already ended.
    pub async fn kill(&mut self) {
        self.assert_running();
        self.child.kill().await.unwrap();
    }

    /// Sends SIGTERM and expects the exit code 0.
    pub async fn stop(&mut self) {
        self.signal(Signal::TERM);
        self.succeeds().await;
    }

    /// Waits for the exit code 0, and returns the standard output.
    pub async fn succeeds(&mut self) -> String {
        let status = self.ended().await;
        assert!(status.success(), "{}: {status}", self.log.path.display());
        self.output()
    }

    pub async fn ended(&mut self) -> ExitStatus {
        let what = format!("the end of {}", self.log.path.display());
        ends(&what, self.child.wait()).await.unwrap()
    }

    pub fn assert_running(&mut self) {
        let status = self.child.try_wait().unwrap();
        assert_eq!(status, None, "{} ended", self.log.path.display());
    }

    /// Waits for a line of standard output that contains `words`.
    pub async fn prints(&mut self, words: &str) -> String {
        self.output.line(words, &mut self.child).await
    }

    /// Waits for a line of standard error that contains `words`.
    pub async fn logs(&mut self, words: &str) -> String {
        self.log.line(words, &mut self.child).await
    }

    pub fn output(&self) -> String {
        self.output.text()
    }

    pub fn log(&self) -> String {
        self.log.text()
    }
}

impl Log {
    pub(crate) fn open(path: PathBuf) -> Self {
        let mut options = File::options();
        let file = options.create(true).append(true).read(true).open(&path);
        Self {
            file: file.unwrap(),
            path,
        }
    }

    pub(crate) fn writer(&self) -> File {
        self.file.try_clone().unwrap()
    }

    pub(crate) fn text(&self) -> String {
        let mut bytes = vec![0; self.file.metadata().unwrap().len().try_into().unwrap()];
        let length = self.file.read_at(&mut bytes, 0).unwrap();
        String::from_utf8_lossy(&bytes[..length]).into_owned()
    }

    /// The first whole line that contains `words`.
    pub(crate) fn find(&self, words: &str) -> Option<String> {
        let text = self.text();
        let mut lines = text.split_inclusive('\n');
        let line = lines.find(|line| line.ends_with('\n') && line.contains(words))?;
        Some(line.trim().to_owned())
    }

    async fn line(&self, words: &str, writer: &mut Child) -> String {
        let path = self.path.display();
        let line = poll_for(wait_timeout() * 2, async || {
            assert_eq!(writer.try_wait().unwrap(), None, "{path} ended");
            self.find(words)
        });
        line.await
            .unwrap_or_else(|| panic!("timed out waiting for: {words:?} in {path}"))
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        let (path, text) = (self.path.display(), self.text());
        if !thread::panicking() {
            assert_no_panic(&path.to_string(), &text);
        } else if !text.is_empty() {
            let lines: Vec<&str> = text.lines().collect();
            let last = &lines[lines.len().saturating_sub(LOG_LINES)..];
            eprintln!("-- {path}:\n{}", last.join("\n"));
        }
    }
}

/// Fails if `log` reports a panic. A panic in a task does not end its process.
pub fn assert_no_panic(name: &str, log: &str) {
    let mut lines = log.lines().skip_while(|line| !line.contains("panicked"));
    if let Some(first) = lines.next() {
        panic!("{name}: {first}\n{}", lines.next().unwrap_or_default());
    }
}

/// Sends a signal to a child that has not been awaited.
pub fn send_signal(child: &Child, signal: Signal) {
    let pid = child.id().expect("the process is running");
    let pid = Pid::from_raw(pid.cast_signed()).unwrap();
    kill_process(pid, signal).unwrap();
    if signal == Signal::STOP {
        // The process keeps running until the kernel schedules the signalled thread.
        let stopped = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(pid), stopped).unwrap();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[should_panic(expected = "panicked at src/a.rs:1:1:\nthe cause")]
    async fn panic_message_fails_a_test_despite_exit_code_0() {
        let dir = tempfile::tempdir().unwrap();
        let script = "printf \"thread 'w' panicked at src/a.rs:1:1:\\nthe cause\" >&2";
        let mut process = Process::spawn(
            Command::new("sh").args(["-c", script]),
            &dir.path().join("a"),
        );
        process.succeeds().await;
        drop(dir);
    }
}
