//! A virtual machine with a disk of `tests/machines/disk`.

use std::{
    fs,
    io::{Read, Write},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use portolan_e2e::stream::connect;
use portolan_testbed::{Lab, Namespace, Process, wait_until};
use serde_json::Value;

/// The limit of every wait. It only ends a test that hangs: emulated machines on a busy host keep no deadline.
pub(super) const LIMIT: Duration = Duration::from_mins(10);
/// The port of `tests/machines/units/shell.socket`.
const SHELL: u16 = 23;

pub(super) struct Machine<'a> {
    pub name: String,
    pub address: Ipv4Addr,
    lab: &'a Lab,
    client: &'a Namespace,
    /// The directory with the kernel and the disks.
    dir: PathBuf,
    qemu: Option<Process>,
}

impl<'a> Machine<'a> {
    /// Connects a new machine to the lab's switch. It is `m1` at 10.77.0.11 for the number 1, and is still off.
    pub(super) fn new(lab: &'a Lab, client: &'a Namespace, dir: &Path, number: u8) -> Result<Self> {
        let (name, address) = (format!("m{number}"), Ipv4Addr::new(10, 77, 0, 10 + number));
        let machine = Self { name, address, lab, client, dir: dir.to_owned(), qemu: None };
        let (switch, name) = (lab.switch(), &*machine.name);
        switch.run(["ip", "tuntap", "add", name, "mode", "tap"])?;
        switch.run(["ip", "link", "set", name, "master", "br0", "up"])?;
        switch.run([Path::new("cp"), &dir.join("disk.img"), &machine.file("img")])?;
        fs::write(machine.file("console"), "")?;
        Ok(machine)
    }

    pub(super) fn power_on(&mut self) -> Result<()> {
        let (name, address, host) = (&self.name, self.address, self.address.octets()[3]);
        // The flag `unsafe` only leaves out the host's own syncs. A cut of power loses what the guest has not written.
        let options = format!(
            "-machine q35 -accel tcg,tb-size=512 -cpu max,-la57 -m 1536 -nodefaults -display none \
             -kernel vmlinuz -initrd initrd.img -drive file={name}.img,format=raw,if=none,id=disk,cache=unsafe \
             -device nvme,drive=disk,serial={name} \
             -chardev file,id=console,path={name}.console,append=on -serial chardev:console \
             -netdev tap,id=net,ifname={name},script=no,downscript=no \
             -device virtio-net-pci,netdev=net,romfile=,mac=02:00:0a:4d:00:{host:02x}"
        );
        // With `norandmaps`, QEMU translates a program once, and not for each process.
        let kernel = format!(
            "console=ttyS0 quiet no_timer_check tsc=reliable nowatchdog mitigations=off norandmaps \
             cryptomgr.notests net.ifnames=0 \
             ip={address}:::24:{name}:eth0:off systemd.hostname={name} systemd.machine_id={host:032} \
             systemd.firstboot=off systemd.default_timeout_start_sec=600 systemd.journald.forward_to_console"
        );
        let mut qemu = self.lab.switch().command("qemu-system-x86_64");
        qemu.current_dir(&self.dir).args(options.split(' ')).args(["-append", &kernel]);
        self.qemu = Some(self.lab.switch().spawn(&mut qemu)?);
        Ok(())
    }

    pub(super) fn cut_power(&mut self) -> Result<()> {
        self.qemu.take().context("the machine is off")?.kill().map(drop)
    }

    /// Waits until the machine answers, and returns the id that its kernel has drawn for this boot.
    pub(super) fn wait_booted(&self) -> Result<String> {
        let qemu = self.qemu.as_ref().context("the machine is off")?;
        let id = wait_until(LIMIT, format!("{} has booted", self.name), || {
            let read = || self.sh("cat /proc/sys/kernel/random/boot_id");
            Ok(Some(qemu.is_running().then(read).transpose()?))
        })?;
        id.with_context(|| format!("QEMU has ended: {}", qemu.log_tail()))
    }

    pub(super) fn begin_reboot(&self) -> Result<()> {
        self.sh("systemd-run --on-active=1 --timer-property=AccuracySec=1ms systemctl reboot")
            .map(drop)
    }

    /// Waits until the machine has booted again. `boot` is the result of [`Self::wait_booted`] from before.
    pub(super) fn wait_rebooted(&self, boot: &str) -> Result<()> {
        // A command could get no answer and no reset from a machine that is shutting down.
        wait_until(LIMIT, "the machine is down", || {
            Ok(connect(self.client, (self.address, SHELL).into()).is_err().then_some(()))
        })?;
        ensure!(self.wait_booted()? != boot, "{} has not rebooted", self.name);
        Ok(())
    }

    /// Runs a shell script, which must succeed. Returns both its outputs.
    pub(super) fn sh(&self, script: &str) -> Result<String> {
        let mut shell = connect(self.client, (self.address, SHELL).into())?;
        shell.set_read_timeout(Some(LIMIT))?;
        writeln!(shell, "(set -e\n{script}\n) </dev/null 2>&1; echo \"exit status $?\"; exit")?;
        let mut printed = String::new();
        let read = shell.read_to_string(&mut printed);
        let output = printed.strip_suffix("exit status 0\n");
        ensure!(output.is_some(), "on {}: {script}\n{printed}\n{read:?}", self.name);
        Ok(output.unwrap_or_default().to_owned())
    }

    /// Returns the answer of a command of `portolan`.
    pub(super) fn json(&self, command: &str) -> Result<Value> {
        let printed = self.sh(&format!("portolan {command} --format json"))?;
        serde_json::from_str(&printed).context(printed)
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.dir.join(&self.name).with_extension(extension)
    }
}

impl Drop for Machine<'_> {
    fn drop(&mut self) {
        drop(self.qemu.take());
        drop(fs::remove_file(self.file("img")));
    }
}
