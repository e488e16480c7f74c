//! Chromium, driven through its DevTools protocol on a pipe.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

/// The options of a browser that has no window, and asks no server by itself.
pub(crate) fn options(profile: &Path) -> Vec<String> {
    let fixed = "--headless --disable-gpu --hide-scrollbars --disable-quic --no-first-run --disable-sync \
                 --disable-background-networking --disable-component-update";
    let mut options = Vec::from_iter(fixed.split(' ').map(String::from));
    // As root, Chromium starts only without its sandbox.
    options.extend(nix::unistd::geteuid().is_root().then(|| "--no-sandbox".into()));
    options.push(format!("--user-data-dir={}", profile.display()));
    options
}

/// A browser with one page. It has the network of the thread that has opened it.
pub struct Browser {
    process: Child,
    pipe: BufReader<UnixStream>,
    session: Option<Value>,
    calls: u64,
    _profile: TempDir,
}

impl Browser {
    /// Opens a page.
    pub fn open(url: &str) -> Self {
        let (profile, (pipe, other)) = (tempfile::tempdir().unwrap(), UnixStream::pair().unwrap());
        pipe.set_read_timeout(Some(crate::TIMEOUT)).unwrap();
        let mut command = Command::new("sh");
        // Chromium reads descriptor 3 and writes descriptor 4, and ends when they are closed.
        command.args(["-c", r#"exec chromium --remote-debugging-pipe "$@" 3<&0 4<&0 </dev/null"#, "sh"]);
        command.args(options(profile.path())).stdin(OwnedFd::from(other)).stdout(Stdio::null()).stderr(Stdio::null());
        let process = command.spawn().expect("there is a shell");
        drop(command);
        let mut browser = Browser { process, pipe: BufReader::new(pipe), session: None, calls: 0, _profile: profile };
        let page = browser.call("Target.createTarget", json!({ "url": "about:blank" }))["targetId"].take();
        let mut attached = browser.call("Target.attachToTarget", json!({ "targetId": page, "flatten": true }));
        browser.session = Some(attached["sessionId"].take());
        browser.call("Runtime.enable", json!({}));
        browser.call("Emulation.setFocusEmulationEnabled", json!({ "enabled": true }));
        browser.resize(1180, 912);
        browser.call("Page.navigate", json!({ "url": url }));
        browser.waits_until("location.protocol == 'http:' && document.readyState == 'complete'");
        browser
    }

    /// Returns the result of a method. Fails at any exception that the page has not caught.
    #[track_caller]
    fn call(&mut self, method: &str, parameters: Value) -> Value {
        self.calls += 1;
        let mut call = json!({ "id": self.calls, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            call["sessionId"] = session.clone();
        }
        self.pipe.get_mut().write_all(format!("{call}\0").as_bytes()).expect("the browser runs");
        loop {
            let mut message = Vec::new();
            self.pipe.read_until(0, &mut message).expect("the browser answers");
            assert_eq!(message.pop(), Some(0), "the browser has ended");
            let mut message: Value = serde_json::from_slice(&message).unwrap();
            assert_ne!(message["method"], "Runtime.exceptionThrown", "{message}");
            if message["id"] == self.calls {
                assert!(message["error"].is_null(), "{method}: {message}");
                return message["result"].take();
            }
        }
    }

    /// Gives the window this size, in pixels.
    pub fn resize(&mut self, width: u32, height: u32) {
        let metrics = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", metrics);
    }

    /// The value of a script. A promise is awaited.
    #[track_caller]
    pub fn evaluate(&mut self, script: &str) -> Value {
        let parameters = json!({ "expression": script, "awaitPromise": true, "returnByValue": true });
        let mut result = self.call("Runtime.evaluate", parameters);
        assert!(result["exceptionDetails"].is_null(), "{script}: {result}");
        result["result"]["value"].take()
    }

    /// Waits until a script's value is true.
    #[track_caller]
    pub fn waits_until(&mut self, script: &str) {
        let waited = lockstep_testbed::eventually(script, || (self.evaluate(script) == true).then_some(()));
        waited.unwrap_or_else(|error| panic!("{error}. The page says:\n{}", self.text("body")));
    }

    /// The visible text of the first element that matches, with single spaces. Empty if there is none.
    #[track_caller]
    pub fn text(&mut self, selector: &str) -> String {
        self.evaluate(&text_of(selector)).as_str().unwrap().into()
    }

    /// Waits until an element shows a text.
    #[track_caller]
    pub fn shows(&mut self, selector: &str, text: &str) {
        println!("the page shows `{text}` in {selector}");
        self.waits_until(&format!("{}.includes({})", text_of(selector), json!(text)));
    }

    /// Waits until an element is visible and enabled, gives it the focus, and clicks it.
    #[track_caller]
    pub fn click(&mut self, selector: &str) {
        println!("the user clicks {selector}");
        let click =
            "it => Boolean(it?.checkVisibility()) && it.ariaDisabled != 'true' && (it.focus(), it.click(), true)";
        self.waits_until(&format!("({click})(document.querySelector({}))", json!(selector)));
    }

    /// Saves what the window shows, as PNG.
    pub fn screenshot(&mut self, file: &Path) {
        let encoded = self.call("Page.captureScreenshot", json!({}))["data"].take();
        let decode = format!("Array.from(atob({encoded}), letter => letter.charCodeAt(0))");
        std::fs::write(file, serde_json::from_value::<Vec<u8>>(self.evaluate(&decode)).unwrap()).unwrap();
    }
}

/// The script for [`Browser::text`].
fn text_of(selector: &str) -> String {
    let text = r"it => it?.checkVisibility() ? it.innerText.replace(/\s+/g, ' ').trim() : ''";
    format!("({text})(document.querySelector({}))", json!(selector))
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
