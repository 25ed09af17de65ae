//! Passes a guest's output to the log in whole lines, so that concurrent requests do not mix.
//! Secrets in it are masked.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use opus_text::terminal;
use opus_web::log;
use wasmtime_wasi::{
    cli::{IsTerminal, StdoutStream},
    p2::{OutputStream, Pollable, StreamResult},
};

use super::secrets::Secrets;

/// Maximum output for each stream and request, bytes. The rest is dropped.
const OUTPUT_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Default)]
pub(super) struct GuestOutput(Arc<Mutex<PartialLine>>);

#[derive(Default)]
struct PartialLine {
    text: Vec<u8>,
    total_bytes: usize,
    secrets: Arc<Secrets>,
}

impl GuestOutput {
    pub(super) fn new(secrets: Arc<Secrets>) -> Self {
        Self(Arc::new(Mutex::new(PartialLine {
            text: Vec::new(),
            total_bytes: 0,
            secrets,
        })))
    }

    /// Writes `text` as one line, with its line breaks and control characters escaped.
    pub(super) fn write_line(&self, text: &str) {
        let mut line = self.line();
        if line.total_bytes > OUTPUT_BYTES_MAX {
            return;
        }

        // Escapes would hide a secret from the mask.
        let text = line.secrets.mask(text);
        let end = (0..=OUTPUT_BYTES_MAX.min(text.len())).rfind(|&at| text.is_char_boundary(at));
        let text = &text[..end.unwrap_or(0)];
        line.push(format!("{}\n", terminal::line(text)).as_bytes());
    }

    fn line(&self) -> MutexGuard<'_, PartialLine> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PartialLine {
    fn push(&mut self, bytes: &[u8]) {
        let room = OUTPUT_BYTES_MAX.saturating_sub(self.total_bytes);
        self.total_bytes = self.total_bytes.saturating_add(bytes.len());
        self.text.extend(bytes.iter().take(room));

        if let Some(end) = self.text.iter().rposition(|&byte| byte == b'\n') {
            self.log(&self.text[..end]);
            self.text.drain(..=end);
        }
    }

    fn log(&self, text: &[u8]) {
        log(self.secrets.mask(&String::from_utf8_lossy(text)));
    }
}

impl Drop for PartialLine {
    fn drop(&mut self) {
        if !self.text.is_empty() {
            self.log(&self.text);
        }
        if self.total_bytes > OUTPUT_BYTES_MAX {
            log(format!("opus: output cut at {OUTPUT_BYTES_MAX} bytes"));
        }
    }
}

impl OutputStream for GuestOutput {
    fn write(&mut self, bytes: Bytes) -> StreamResult<()> {
        self.line().push(&bytes);
        Ok(())
    }

    fn flush(&mut self) -> StreamResult<()> {
        Ok(())
    }

    fn check_write(&mut self) -> StreamResult<usize> {
        Ok(OUTPUT_BYTES_MAX)
    }
}

#[async_trait::async_trait]
impl Pollable for GuestOutput {
    async fn ready(&mut self) {}
}

impl IsTerminal for GuestOutput {
    fn is_terminal(&self) -> bool {
        false
    }
}

impl StdoutStream for GuestOutput {
    fn p2_stream(&self) -> Box<dyn OutputStream> {
        Box::new(self.clone())
    }

    /// Only WASI 0.3 uses this, and it is not linked.
    fn async_stream(&self) -> Box<dyn tokio::io::AsyncWrite + Send + Sync> {
        Box::new(tokio::io::sink())
    }
}
