//! Puts load on the host: threads on every core compute, access memory and sleep in turn. So the scheduler interrupts
//! vCPU threads at random times.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::Random;

/// The load. It ends when this is dropped.
pub struct Load {
    over: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Load {
    pub fn start(seed: u64) -> Self {
        let over = Arc::new(AtomicBool::new(false));
        let cores = thread::available_parallelism().map_or(1, |n| n.get() as u64);
        let threads = (0..cores)
            .map(|core| {
                let over = over.clone();
                thread::spawn(move || burn(seed ^ core << 32, &over))
            })
            .collect();
        Load { over, threads }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.over.store(true, Relaxed);
        for thread in self.threads.drain(..) {
            // Ignore errors: a panic here only reduces the load.
            let _ = thread.join();
        }
    }
}

fn burn(seed: u64, over: &AtomicBool) {
    let mut memory = vec![0u64; 1 << 18];
    let mut random = Random::new(seed);
    while !over.load(Relaxed) {
        let until = Instant::now() + Duration::from_micros(50 + random.below(3000));
        while Instant::now() < until {
            for _ in 0..256 {
                let at = random.index(memory.len());
                memory[at] = memory[at].wrapping_add(at as u64);
            }
        }
        thread::sleep(Duration::from_micros(random.below(4000)));
    }
}
