//! A real Docker Engine with Compose, on one of the [`Computers`]. `scripts/install-test-tools` brings its programs.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::computers::Computers;
use crate::registry::Image;

/// Which Docker Engine a computer gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Engine {
    /// Version 28 or later, with buildx and the containerd image store, which is the default from version 29 on.
    Recent,
    /// That of this system's Debian, with the older image store and without buildx. In Debian 12, it is 20.10.
    Old,
}

fn target() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target")
}

impl Computers {
    /// Installs a recent Docker on a computer, and starts its engine. After a crash, call it again. On the computer,
    /// `engine stop` and `engine start` do what they say.
    pub fn start_docker(&self, computer: &str) {
        self.start_engine(computer, Engine::Recent);
    }

    /// Like `start_docker`, with this engine.
    pub fn start_engine(&self, computer: &str, engine: Engine) {
        self.install_docker(computer, engine);
        self.run(computer, "engine start");
    }

    /// Lets Podman answer at Docker's socket. Returns the `cgroup_parent` that its containers must have.
    pub fn start_podman(&self, computer: &str) -> String {
        self.install_docker(computer, Engine::Recent);
        let (from, to) = (target().join("conda/podman/."), self.home(computer).join("podman"));
        let copy = |options| Command::new("cp").arg(options).args([&from, &to]).status().is_ok_and(|it| it.success());
        assert!(copy("-al") || copy("-a"), "scripts/install-test-tools has run");
        self.run(computer, "engine podman").trim().into()
    }

    fn install_docker(&self, computer: &str, engine: Engine) {
        let (target, home) = (target(), self.home(computer));
        let programs = target.join(if engine == Engine::Recent { "docker/recent/bin" } else { "docker/bin" });
        let programs = fs::read_dir(programs).expect("scripts/install-test-tools has run");
        let programs = programs.map(|entry| entry.expect("an entry").path());
        for program in programs.chain([target.join("conda/bin/docker-compose")]) {
            let is_plugin = program.ends_with("docker-compose") || program.ends_with("docker-buildx");
            let directory = if is_plugin { ".docker/cli-plugins" } else { "bin" };
            let installed = home.join(directory).join(program.file_name().expect("a name"));
            let program = program.canonicalize().expect("scripts/install-test-tools has run");
            if !installed.exists() {
                fs::create_dir_all(home.join(directory)).expect("a directory");
                let linked = fs::hard_link(&program, &installed);
                linked.or_else(|_| fs::copy(&program, &installed).map(drop)).expect("room for the program");
            }
        }
    }

    /// Gives that engine an image, which no registry need have.
    pub fn load_into_docker(&self, computer: &str, name: &str, image: &Image) {
        fs::write(self.home(computer).join("image.tar"), image.docker_archive(name)).expect("room");
        self.run(computer, "docker load --input ~/image.tar; rm ~/image.tar");
    }
}
