//! An export over NVMe/TCP: its commands, and initiators that break the protocol.

use anyhow::{Context, ensure};
use spline_fault::nvme_fixture::{OTHER, allow_other, start, until_closed};
use spline_fault::nvme_load::{self, HOST, optimized};
use spline_fault::workload::EXPORT_BYTES;
use spline_harness::Cluster;
use spline_harness::nvme::{Command, Controller, DISCOVERY, Path, Queue};
use std::io::Write;
use std::net::TcpStream;

const MIB: usize = 1 << 20;

#[test]
fn an_export_serves_its_hosts_and_only_them() -> anyhow::Result<()> {
    let (cluster, portal) = start("")?;
    let path = nvme_load::export(&cluster, "vm", &[portal.address])?.remove(0);
    for digests in [false, true] {
        let mut controller = optimized(&[Path { digests, ..path.clone() }])?;
        commands(&mut controller.io, u8::from(digests) + 1).context(digests)?;
    }

    let mut controller = path.connect()?;
    atomic_writes(&mut controller.admin)?;
    growth(&cluster, &mut controller)?;
    strangers(&cluster, &path)?;
    let other = allow_other(&cluster, &path)?;
    violations(&Path { digests: true, ..other.clone() })?;
    let mut greedy = greedy(&other, portal.nebd_of("vm")?, &mut controller)?;

    let mistyped = cluster.run(&format!("nvme deny vm {OTHER}x")).expect_err("denies nobody");
    ensure!(format!("{mistyped:#}").contains("no host was denied"), "{mistyped:#}");
    for _ in 0..2 {
        cluster.spline(&["nvme", "deny", "vm", OTHER])?;
    }
    until_closed(&mut greedy.admin.socket)?;
    controller.io.fetch(Command::io(2, 0, 4096))?;

    // Half a write is on its way when its host connects again.
    let late = controller.io.capsule(1, Command::io(1, 0, 512), &[8; 512]);
    controller.io.socket.write_all(&late[..100])?;
    let mut again = path.connect()?;
    again.io.succeed(Command::io(1, 0, 512), &mut [9; 512])?;
    let _ = controller.io.socket.write_all(&late[100..]);
    until_closed(&mut controller.io.socket)?;
    assert_eq!(again.io.fetch(Command::io(2, 0, 512))?, [9; 512]);
    default_secret(&cluster, &path)?;
    given_secret(&cluster, &mut again)
}

/// Whoever only claims the NQN of a new host gets no disk.
fn default_secret(cluster: &Cluster, path: &Path) -> anyhow::Result<()> {
    let host = "nqn.2014-08.org.example:new";
    let export = cluster.run(&format!("nvme export vm --allow {host} --from 127.0.0.0/8"))?;
    ensure!(export["secret"].is_string(), "{export}");

    let refused = Path { host: host.into(), ..path.clone() }.connect().expect_err("has no secret");
    ensure!(refused.to_string().contains("status=0x191"), "{refused}");
    Ok(())
}

/// A connected host gets a secret of its own, and may authenticate on its live queues.
fn given_secret(
    cluster: &Cluster,
    Controller { admin, io }: &mut Controller,
) -> anyhow::Result<()> {
    const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR";
    let file = cluster.dir().join("hostkey");
    let allow = |kind: &str| {
        std::fs::write(&file, format!("DHHC-1:{kind}:{KEY}:\n"))?;
        let flag = format!("--secret-file={}", file.display());
        cluster.spline(&["nvme", "allow", "vm", HOST, "--from", "127.0.0.0/8", &flag])
    };
    let refused = format!("{:#}", allow("03").expect_err("another kind"));
    ensure!(refused.contains("gen-dhchap-key") && !refused.contains(KEY), "{refused}");
    assert_eq!(allow("00")?["secret"], format!("DHHC-1:00:{KEY}:"));
    let audit = cluster.run("audit")?.to_string();
    ensure!(audit.contains("secret=given") && !audit.contains(KEY), "{audit}");

    let mut negotiation = [0; 72];
    negotiation[7..13].copy_from_slice(&[1, 1, 0, 1, 1, 1]);
    let mut wrong_reply = [0; 48];
    wrong_reply[..7].copy_from_slice(&[1, 2, 0, 0, 0, 0, 32]);
    for queue in [admin, &mut *io] {
        let mut challenges = Vec::new();
        for _ in 0..2 {
            challenges.push(authenticate(queue, &mut negotiation)?);
            assert_eq!(authenticate(queue, &mut wrong_reply)?[..8], [0, 0xf1, 0, 0, 0, 0, 1, 1]);
        }
        ensure!(challenges[0].starts_with(&[1, 1]) && challenges[0] != challenges[1]);
    }
    io.fetch(Command::io(2, 0, 512)).map(drop)
}

/// Sends a message of an authentication, and fetches the answer.
fn authenticate(queue: &mut Queue, message: &mut [u8]) -> anyhow::Result<Vec<u8>> {
    let command = |kind: u32, bytes: usize| {
        let mut command = Command::new(0x7f, &[0xe9 << 24, bytes as u32], bytes);
        command.0[1] = kind;
        command
    };
    queue.succeed(command(5, message.len()), message)?;

    let mut answer = vec![0; 4096];
    queue.submit(1, command(6, answer.len()), &[])?;
    assert_eq!(queue.complete(&mut answer)?.status, 0);
    Ok(answer)
}

fn commands(io: &mut Queue, byte: u8) -> anyhow::Result<()> {
    let mut model = vec![byte; MIB];
    io.succeed(Command::io(1, 0, MIB), &mut model)?;
    let mut durable = Command::io(1, 512, 1024);
    durable.0[12] |= 1 << 30;
    io.succeed(durable, &mut [7; 1024])?;
    model[512..1536].fill(7);
    io.succeed(Command::io(8, 8192, 512), &mut [])?;
    model[8192..8704].fill(0);

    let mut ranges = [0u32, 128, 128, 0, 0, 1, 300, 0].map(u32::to_le_bytes).concat();
    io.succeed(Command::new(9, &[1, 4], ranges.len()), &mut ranges)?;
    model[128 * 512..256 * 512].fill(0);
    model[300 * 512..301 * 512].fill(0);
    io.succeed(Command::new(0, &[], 0), &mut [])?;

    for (command, status) in [
        (Command::io(2, EXPORT_BYTES, 512), 0x80),
        (Command::new(2, &[u32::MAX, u32::MAX, 0], 512), 0x80),
        (Command::io(2, 0, 2 * MIB), 0x02),
        (Command::new(2, &[0, 0, 0], 4096), 0x0f),
        (Command::new(0x7c, &[], 0), 0x01),
    ] {
        assert_eq!(io.call(command, &mut [])?.status, status, "{command:x?}");
    }
    ensure!(io.fetch(Command::io(2, 0, MIB))? == model, "the volume differs");
    Ok(())
}

/// 16 KiB are 32 blocks, and the fields count from 0. Boundaries begin at block 0.
fn atomic_writes(admin: &mut Queue) -> anyhow::Result<()> {
    let namespace = admin.fetch(Command::new(6, &[0], 4096))?;
    ensure!(namespace[24] & 2 != 0, "the namespace has no atomic sizes of its own");
    assert_eq!(namespace[34..46], *[31u16, 31, 0, 31, 0, 31].map(u16::to_le_bytes).as_flattened());
    Ok(())
}

fn growth(cluster: &Cluster, Controller { admin, io }: &mut Controller) -> anyhow::Result<()> {
    admin.succeed(Command::new(9, &[0x0b, 1 << 8], 0), &mut [])?;
    admin.submit(7, Command::new(0x0c, &[], 0), &[])?;
    cluster.spline(&["volume", "resize", "vm", "1G"])?;

    assert_eq!(admin.complete(&mut [])?.result, 0x04_00_02);
    assert_eq!(admin.fetch(Command::new(6, &[0], 4096))?[..8], (1u64 << 21).to_le_bytes());
    io.succeed(Command::io(1, (1 << 30) - 512, 512), &mut [1; 512])?;

    // Once more, for a host that has read the old size at another portal meanwhile.
    admin.fetch(Command::log(0x04, 4096))?;
    assert_eq!(admin.call(Command::new(0x0c, &[], 0), &mut [])?.result, 0x04_00_02);
    Ok(())
}

fn strangers(cluster: &Cluster, path: &Path) -> anyhow::Result<()> {
    let to = |subsystem: &str, host: &str| {
        Path { subsystem: subsystem.into(), host: host.into(), ..path.clone() }.queue(0, 0xffff)
    };
    let log = to(DISCOVERY, HOST)?.0.fetch(Command::log(0x70, 2048))?;
    assert!(log[8] == 1 && log[1024 + 256..].starts_with(path.subsystem.as_bytes()));

    cluster.spline(&["nvme", "allow", "vm", OTHER, "--from", "192.0.2.0/24"])?;
    for host in [OTHER, "nqn.2014-08.org.example:unlisted"] {
        for subsystem in [DISCOVERY, &path.subsystem] {
            let refused = to(subsystem, host).expect_err(host).to_string();
            assert!(refused.contains("status=0x184"), "{refused}");
        }
    }
    Ok(())
}

fn violations(path: &Path) -> anyhow::Result<()> {
    let Controller { admin: _admin, mut io } = path.connect()?;
    let write = io.capsule(1, Command::io(1, 0, 512), &[5; 512]);
    let damaged = |at: usize| [&write[..at], &[!write[at]], &write[at + 1..]].concat();
    io.socket.write_all(&damaged(200))?;
    assert_eq!(io.complete(&mut [])?.status, 0x22);
    write.iter().try_for_each(|byte| io.socket.write_all(&[*byte]))?;
    assert_eq!(io.complete(&mut [])?.status, 0);

    for (bytes, reason) in [
        (damaged(0), 1),
        (damaged(20), 3),
        (io.header(6, &[0, 0, 512, 0], 512), 2),
        (io.header(4, &[0; 16], 1 << 31), 5),
    ] {
        let mut broken = path.connect()?;
        broken.io.socket.write_all(&bytes)?;
        let error = broken.io.complete(&mut []).expect_err("ends");
        assert_eq!(error.to_string(), format!("terminated: reason={reason}"));
        until_closed(&mut broken.io.socket)?;

        let mut first = TcpStream::connect(path.portal)?;
        first.write_all(&bytes)?;
        until_closed(&mut first)?;
    }

    let mut flood = path.connect()?;
    let writes = (0..200).flat_map(|id| io.capsule(id, Command::io(1, 0, MIB), &[]));
    flood.io.socket.write_all(&Vec::from_iter(writes))?;
    until_closed(&mut flood.io.socket)
}

/// A host that asks for much and reads nothing takes little, and holds up nobody.
fn greedy(path: &Path, nebd: u32, neighbour: &mut Controller) -> anyhow::Result<Controller> {
    let mut greedy = path.connect()?;
    (0..127).try_for_each(|id| greedy.io.submit(id, Command::io(2, 0, MIB), &[]))?;
    (0..20).try_for_each(|_| neighbour.io.fetch(Command::io(2, 0, MIB)).map(drop))?;

    for entry in std::fs::read_dir(format!("/proc/{nebd}/fd"))? {
        // Its shared memory, among others. A socket may be closed meanwhile.
        let file = entry?.path().metadata();
        let bytes = file.map_or(0, |it| 512 * std::os::unix::fs::MetadataExt::blocks(&it));
        ensure!(bytes < 32 << 20, "bytes={bytes}");
    }
    Ok(greedy)
}
