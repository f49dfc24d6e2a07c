//! Programs that work on both mounts, and check their own results.

use crate::fixture::{Directory, Fixture};
use anyhow::{Context, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

/// A script that is repeated. The mounts change places in each `$ROUND`, which counts from 1.
#[derive(Clone, Copy)]
pub(crate) struct Script {
    pub(crate) name: &'static str,
    pub(crate) text: &'static str,
}

pub(crate) const GIT: Script = Script {
    name: "git",
    text: r#"
        export GIT_CONFIG_GLOBAL=/dev/null GIT_{AUTHOR,COMMITTER}_{NAME,EMAIL}=test
        git init -q --template= $A/origin
        for file in 1 2 3 4 5; do seq $ROUND $((ROUND + file * 500)) >$A/origin/$file; done
        git -C $A/origin add .
        git -C $A/origin -c gc.auto=0 commit -qm $ROUND
        git -C $B/origin repack -qad
        git clone -q --template= --no-local $B/origin $B/clone
        git -C $A/clone fsck --strict
        prints $ROUND git -C $A/clone rev-list --count HEAD
        diff -r -x .git $A/clone $B/origin
        rm -r $A/clone"#,
};

pub(crate) const FIO: Script = Script {
    name: "fio",
    text: r#"
        job="--name=job --size=4M --rw=randwrite --bsrange=1k-256k --randseed=$ROUND --minimal"
        job="$job --verify=pattern --verify_pattern=%o$ROUND --verify_fatal=1"
        fio $job --filename=$A/data --direct=$((ROUND / 2 % 2))
        fio $job --filename=$B/data --verify_only"#,
};

/// It takes the direct path, and changes what the other mount has just read.
pub(crate) const LARGE: Script = Script {
    name: "large",
    text: r#"
        for part in 1 2 3; do yes $ROUND-$part | head -c 1M || true; done >data
        dd if=data of=$A/data bs=$((64 << ROUND % 5))K conv=notrunc
        cmp data $B/data"#,
};

pub(crate) const SQLITE: Script = Script {
    name: "sqlite",
    text: r#"
        sql() { sqlite3 -bail -cmd '.timeout 200000' $1/db "$2"; }
        add='begin immediate; insert into t select count(*), randomblob(3000) from t; commit;'
        sql $A 'create table if not exists t (number primary key, data)'
        sql $A "$add $add $add $add $add" &
        sql $B "$add $add $add $add $add"
        wait $!
        prints $((ROUND * 10)) sql $A 'select count(*) from t'
        prints ok sql $B 'pragma integrity_check'"#,
};

/// Calls that fail, or leave a trace, if they run twice.
pub(crate) const ONCE: Script = Script {
    name: "once",
    text: r#"
        mkdir $A/old
        exec 3>>$A/old/log
        for line in $(seq 50); do echo $line >&3; done
        exec 3>&-
        ln $A/old/log $A/old/link
        mv $A/old $A/new
        prints 2 stat -c %h $B/new/log
        exec 3<$B/new/log
        rm -r $A/new
        prints "$(seq 50)" cat <&3"#,
};

/// A script that runs in the background.
pub(crate) struct Load {
    name: &'static str,
    is_stopping: Arc<AtomicBool>,
    thread: JoinHandle<Result<u64>>,
}

impl Load {
    pub(crate) fn start(fixture: &Fixture, script: Script) -> Result<Self> {
        let (dir, is_stopping) = (fixture.directory(script.name)?, Arc::default());
        let flag = Arc::clone(&is_stopping);
        let thread = thread::spawn(move || repeat(dir, script, &flag));
        Ok(Self { name: script.name, is_stopping, thread })
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.thread.is_finished()
    }

    /// Lets each end its round.
    pub(crate) fn finish_all(mut loads: Vec<Self>) -> Result<()> {
        loads.sort_by_key(|load| !load.has_failed());
        loads.iter().for_each(|load| load.is_stopping.store(true, Ordering::Relaxed));
        for load in loads {
            let rounds = load.thread.join().ok().context("it has panicked")?.context(load.name)?;
            println!("{}: rounds={rounds}", load.name);
        }
        Ok(())
    }
}

fn repeat(mut dir: Directory, script: Script, is_stopping: &AtomicBool) -> Result<u64> {
    let mut round = 0;
    while round == 0 || !is_stopping.load(Ordering::Relaxed) {
        round += 1;
        dir.shell(&format!("ROUND={round}{}", script.text))?;
        dir = dir.swapped();
    }
    Ok(round)
}
