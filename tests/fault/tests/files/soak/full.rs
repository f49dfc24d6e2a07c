//! A file system without free space.

use crate::fixture::Fixture;
use anyhow::Result;

#[test]
fn a_full_file_system_gives_enospc_and_can_be_emptied() -> Result<()> {
    let mut fixture = Fixture::start()?;
    let dir = fixture.directory("full")?;
    dir.shell(
        r#"
        seq 100000 >$A/kept
        touch $A/small{1..200}
        fails 'No space left' dd if=/dev/zero of=$A/large bs=1M
        fails 'No space left' dd if=/dev/zero of=$B/small1 bs=4k
        stat -c %s $B/large >size
        [ $(<size) -gt $((512 << 20)) ]"#,
    )?;

    fixture.server.restart()?;
    dir.shell(
        r#"
        seq 100000 | cmp $B/kept
        rm $B/*
        most=$(($(<size) * 9 / 10))
        until [ $(($(stat -f -c '%a * %S' $A))) -gt $most ]; do [ $SECONDS -lt 120 ]; sleep 0.2; done
        dd if=/dev/zero of=$A/again bs=1M count=$((most >> 20)) conv=fsync"#,
    )?;
    fixture.finish()
}
