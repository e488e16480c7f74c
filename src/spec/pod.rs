//! A pod: a guest with several containers. Its root image has a directory with the files of each, and its kernel starts
//! and stops them one by one.
//!
//! In a record, each setting of a container is an option `--pod=NAME:OPTION[=VALUE]`. Its variables are those of the
//! pod whose names begin with `NAME/`, so that every release keeps their values secret.

use std::path::Path;

use anyhow::{Context, bail, ensure};
use lockstep_hypervisor::settings::{Element, Setting, Table};
use lockstep_image::tree::Tree;

use super::boot::{LinuxBoot, Root, encode};
use super::options::Options;
use super::program::{Container, Program, Variable};
use super::vm::VmSettings;

impl Container {
    /// Each field with the name of its option.
    pub fn settings(&mut self) -> Vec<Setting<'_>> {
        let Container { name: _, image, arguments, restart, after, shares, memory_limit_mib, oom_score_adj, program } =
            self;
        let mut settings = vec![
            Setting::shown("image", image),
            Setting::hidden("argument", arguments),
            Setting::shown("restart", restart),
            Setting::shown("after", after),
            Setting::shown("share", shares),
            Setting::shown("mem-limit", memory_limit_mib),
            Setting::shown("oom-score-adj", oom_score_adj),
        ];
        settings.extend(program.settings());
        settings
    }

    /// What it waits for at a boot: each condition, and the container that must meet it.
    pub fn dependencies(&self) -> impl Iterator<Item = (&str, &str)> {
        self.after.iter().filter_map(|after| after.split_once(':'))
    }

    /// The directories of its volumes.
    pub fn volume_directories(&self) -> Vec<String> {
        self.shares.iter().map(|share| share.directory.clone()).collect()
    }
}

impl Element for Container {
    fn values(&self) -> Vec<String> {
        let mut values = Vec::new();
        for Setting { name, field, .. } in self.clone().settings() {
            let value = |value: Option<String>| value.map(|value| format!("={value}")).unwrap_or_default();
            values.extend(field.values().into_iter().map(|it| format!("{}:{name}{}", self.name, value(it))));
        }
        values
    }

    fn add_to(pod: &mut Vec<Self>, value: Option<&str>) -> anyhow::Result<()> {
        let (name, option) = value.and_then(|value| value.split_once(':')).context("write NAME:OPTION[=VALUE]")?;
        let (option, value) = option.split_once('=').map_or((option, None), |(option, value)| (option, Some(value)));
        let index = pod.iter().position(|known| known.name == name).unwrap_or_else(|| {
            pod.push(Container { name: name.into(), ..Container::default() });
            pod.len() - 1
        });
        // Pods do not nest.
        let setting = pod[index].settings().into_iter().find(|setting| setting.name == option && option != "pod");
        let unknown = || format!("this version of lockstep does not know the option --{option} of `{name}`");
        setting.with_context(unknown)?.field.add(value)
    }
}

impl Program {
    /// Refuses settings that a pod would ignore, because each of its containers has its own.
    pub(crate) fn check_pod(&self) -> anyhow::Result<()> {
        if self.containers.is_empty() {
            return Ok(());
        }
        let mut rest = self.clone();
        let is_known = |name: &str| self.containers.iter().any(|container| container.name == name);
        rest.env.retain(|variable| !variable.name.split_once('/').is_some_and(|(name, _)| is_known(name)));
        if self.mounts()?.host.is_empty() {
            rest.volumes.clear();
        }
        let mut rest = Options { program: rest, ..Options::default() };
        for name in ["container", "client-addresses", "strace", "compose-service", "pod", "pod-started"] {
            rest.unset(name);
        }
        match rest.first_option() {
            Some(option) => {
                bail!("--{option} is for one program, but the VM has several services: change their Compose file")
            }
            None => Ok(()),
        }
    }

    /// The kernel's settings for one of its containers, which has these files.
    pub fn settings_of(&self, container: &Container, files: &Tree) -> anyhow::Result<Vec<(&'static str, String)>> {
        let (Container { name, arguments, restart, after, shares, .. }, named) = (container, self.mounts()?.named);
        let own = |variable: &Variable| {
            Some(Variable { name: variable.name.strip_prefix(name)?.strip_prefix('/')?.into(), ..variable.clone() })
        };
        let program = Program { env: self.env.iter().filter_map(own).collect(), ..container.program.clone() };
        let mut settings = vec![("name", name.clone())];
        settings.extend(program.container_settings(files, arguments, &container.volume_directories())?);
        let covered = [container.volume_directories(), program.covered(0)?].concat();
        settings.extend(program.kept_file_settings(&named, &covered)?);
        for share in shares {
            let slot = named.iter().position(|volume| volume.name == share.volume);
            let slot = slot.with_context(|| format!("the VM lacks the volume `{}`", share.volume))?;
            let access = if share.read_only { "ro" } else { "rw" };
            settings.push(("share", format!("{slot}:{access}:{}:{}", share.part, share.directory)));
        }
        settings.extend(program.instance.iter().map(|instance| ("instance", instance.clone())));
        settings.extend(program.version().map(|version| ("version", version)));
        for other in &self.containers {
            let names = [&other.name].into_iter().chain(&other.program.hostname);
            settings.extend(names.map(|name| ("neighbour", name.clone())));
        }
        settings.extend(restart.iter().map(|policy| ("restart", policy.clone())));
        settings.extend(container.memory_limit_mib.map(|mib| ("memory", mib.to_string())));
        settings.extend(container.oom_score_adj.map(|value| ("oom_score_adj", value.to_string())));
        settings.extend(after.iter().map(|other| ("after", other.clone())));
        settings.extend((self.may_start(container) && self.started.contains(name)).then(|| ("started", "1".into())));
        Ok(settings)
    }

    /// Agents boot the VM again if one container has a restart policy. That must not repeat the job of another.
    fn may_start(&self, container: &Container) -> bool {
        container.restart.is_some() || self.containers.iter().all(|other| other.restart.is_none())
    }

    /// The containers that were started and not stopped, and that a boot does not start.
    pub fn skipped_at_boot(&self) -> impl Iterator<Item = &Container> {
        self.containers.iter().filter(|container| self.started.contains(&container.name) && !self.may_start(container))
    }

    /// Whether a container is meant to end, because another one waits for that.
    pub fn is_job(&self, name: &str) -> bool {
        self.containers.iter().flat_map(Container::dependencies).any(|dependency| dependency == ("completed", name))
    }

    /// A container's words of the kernel's command line. One that `is_sole` has the whole image.
    pub(super) fn words_of(&self, container: &Container, image: &Tree, is_sole: bool) -> anyhow::Result<String> {
        let (name, mut own) = (&container.name, Tree::default());
        if !is_sole {
            let directory = image.find(&Path::new("/").join(name));
            own.graft(Path::new("/"), image, directory.with_context(|| format!("the root image lacks `{name}`"))?);
        }
        let mut settings = match is_sole {
            true => self.settings_of(container, image)?,
            false => self.settings_of(container, &own).with_context(|| format!("service `{name}`"))?,
        };
        if is_sole {
            settings.retain(|(name, _)| *name != "neighbour");
            settings.push(("sole", "1".into()));
        }
        Ok(Vec::from_iter(settings.iter().map(|(name, value)| format!("{name}={}", encode(value)))).join(" "))
    }

    pub(super) fn boot_pod(
        &self,
        vm: &VmSettings,
        root: Root,
        disk: &[u64],
        is_sole: bool,
    ) -> anyhow::Result<LinuxBoot> {
        let Root::Image(path) = root else { bail!("several services need their root image (--root)") };
        let ((root, image), mounts) = (lockstep_machine::image::open(path)?, self.mounts()?);
        ensure!(mounts.named.len() == disk.len(), "the guest's disk lacks its volumes (--volume)");
        let mut command_line = self.machine_line(vm, &mounts, disk);
        command_line += if self.sees_clients { " clients=1" } else { "" };
        for container in &self.containers {
            command_line += &format!(" container {}", self.words_of(container, &image, is_sole)?);
        }
        Ok(LinuxBoot { root, command_line: command_line + " --" })
    }
}

#[cfg(test)]
mod tests {
    use crate::options::Options;
    use crate::stored::words::masked;

    const POD: &str = "--env a/A=secret --volume v:/v --pod=a:image=x:1 --pod=a:argument=b=c:d --pod=a:argument= \
                       --pod=a:share=v/part:/v:ro --pod=a:container --pod=b:restart=always --pod=b:ulimit=core=0:-1";

    fn program(more: &str) -> anyhow::Result<Options> {
        Options::parse(&Vec::from_iter(POD.split(' ').chain(more.split_whitespace()).map(String::from)))
    }

    #[test]
    fn a_pod_is_stored_as_it_is_read_and_shows_no_secret() {
        let words = program("").unwrap().words();
        assert_eq!(words.join(" "), POD);
        assert_eq!(masked(&words).join(" "), POD.replace("secret", "***").replace("b=c:d", "***"));
        assert!(format!("{:#}", program("--pod=a:later").unwrap_err()).contains("--later of `a`"));
    }

    #[test]
    fn a_pod_refuses_the_settings_of_one_program() {
        program("--env b/B=1 --internal --address=dhcp --verify-outputs").unwrap().program.check_pod().unwrap();
        for (more, option) in [("--env B=1", "--env"), ("--user 7", "--user"), ("--volume /x:/y:ro", "--volume")] {
            assert!(program(more).unwrap().program.check_pod().unwrap_err().to_string().starts_with(option));
        }
    }
}
