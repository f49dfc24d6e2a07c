//! Starts programs on all mounts, in bursts, and knows what the file system must have.

use super::large_files::{LargeFile, LargeFiles};
use super::mount::Mount;
use super::private_files::PrivateFiles;
use super::races::{Claims, Races};
use super::registers::{Marks, Register};
use super::registration::Anomalies;
use super::suspension::Suspension;
use super::system_calls::{Program, link};
use crate::plan::{Plan, any, chance, draw};
use crate::trace;
use spline_files::{Errno, Ino, Link};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Most programs of a mount. A burst leaves half to those that read what another has just changed.
const PROGRAMS_MAX: usize = 12;
/// Registers that a registration makes. With fewer, they would change too often to get leases.
const REGISTERS: usize = 4;
/// Longest wait for a mount to begin a transfer in which it is suspended.
const ARMED_LIMIT: Duration = Duration::from_secs(2);
const ARMED_POLL: Duration = Duration::from_millis(5);
/// It outlasts a lease, and the server's wait for a silent mount.
const SUSPENSION_LIMIT: Duration = Duration::from_secs(20);
/// The server frees retired space within this time, unless a fault delays that.
const FREEING_TIME: Duration = Duration::from_millis(2500);

pub(crate) struct Workload {
    /// All that programs have run on.
    pub(crate) mounts: RefCell<Vec<Rc<Mount>>>,
    /// Those that no program uses now.
    private_files: RefCell<Vec<PrivateFiles>>,
    registers: RefCell<Vec<Rc<Register>>>,
    races: Races,
    large_files: LargeFiles,
    anomalies: Rc<Anomalies>,
    directories: Cell<u32>,
}

/// What had returned at some time.
pub(crate) struct Expected {
    /// In the order of the registers.
    marks: Vec<Marks>,
    claims: Claims,
    large_files: Vec<Rc<LargeFile>>,
}

fn fail(mount: &Mount, errno: Errno) -> ! {
    trace::violation("availability", format!("a call on {} has failed: {errno:?}", mount.host))
}

/// Runs a program while there are no faults.
async fn run<T>(mount: &Rc<Mount>, main: impl AsyncFnOnce(&Program) -> Result<T, Errno>) -> T {
    main(&Program::on(mount)).await.unwrap_or_else(|errno| fail(mount, errno))
}

impl Workload {
    /// Fills the file system of which that of the run will be a clone.
    pub(crate) async fn fill_parent(mount: &Rc<Mount>) -> LargeFiles {
        let files = LargeFiles::default();
        run(mount, async |program| files.add(program).await).await;
        files
    }

    pub(crate) async fn set_up(mounts: Vec<Rc<Mount>>, large_files: LargeFiles) -> Rc<Self> {
        let anomalies = Rc::default();
        Rc::new(Self {
            races: run(&mounts[0], async |program| Races::create(program, &anomalies).await).await,
            mounts: RefCell::new(mounts),
            private_files: RefCell::default(),
            registers: RefCell::default(),
            large_files,
            anomalies,
            directories: Cell::new(0),
        })
    }

    pub(crate) fn living_mounts(&self) -> Vec<Rc<Mount>> {
        self.mounts.borrow().iter().filter(|mount| !mount.has_ended.get()).cloned().collect()
    }

    pub(crate) fn begin_burst(self: &Rc<Self>, plan: &Plan) {
        for mount in self.living_mounts() {
            let room = (PROGRAMS_MAX / 2).saturating_sub(mount.programs.get());
            for _ in 0..draw(0..=plan.depth).min(room) {
                let steps = draw(1..=plan.burst_max);
                self.spawn(&mount, async move |workload, program| {
                    for _ in 0..steps {
                        workload.step(program).await?;
                    }
                    Ok(())
                });
            }
        }
    }

    fn spawn(
        self: &Rc<Self>,
        mount: &Rc<Mount>,
        main: impl AsyncFnOnce(&Rc<Self>, &Program) -> Result<(), Errno> + 'static,
    ) {
        if mount.programs.get() == PROGRAMS_MAX {
            return;
        }

        let (workload, program) = (Rc::clone(self), Program::on(mount));
        mount.programs.update(|count| count + 1);
        tokio::task::spawn_local(async move {
            match main(&workload, &program).await {
                Err(errno) if !program.registration.is_lost.get() => fail(&program.mount, errno),
                _ => program.mount.programs.update(|count| count - 1),
            }
        });
    }

    async fn step(self: &Rc<Self>, program: &Program) -> Result<(), Errno> {
        let register = any(self.registers.borrow().iter().cloned());
        match (draw(0..12), register) {
            (0..3, _) => self.use_private_files(program).await,
            (3..6, _) => self.races.step(program).await,
            (6, Some(register)) => {
                self.read_everywhere(&register);
                Ok(())
            }
            (10.., _) => self.large_files.step(program).await,
            _ => self.raise_register(program).await,
        }
    }

    /// Suspends a mount within a transfer, while another gives the space of that to new files.
    /// Returns whether that was possible.
    pub(crate) async fn suspend(self: &Rc<Self>, evict: impl AsyncFnOnce(&Mount) -> bool) -> bool {
        let mut others = self.living_mounts();
        let Some(mount) = any(others.clone()) else { return false };
        others.retain(|other| other.host != mount.host);
        let (Some(other), Some(file)) = (any(others), any(self.large_files.living())) else {
            return false;
        };

        // It may miss a grace period.
        mount.is_unwanted.set(true);
        mount.suspension.set(Suspension::Armed);
        let used = Rc::clone(&file);
        self.spawn(&mount, async move |_, program| {
            if chance(0.5) { used.check(program).await } else { used.write_again(program).await }
        });
        let begun = timeout(ARMED_LIMIT, async {
            while mount.suspension.get() == Suspension::Armed {
                sleep(ARMED_POLL).await;
            }
        });

        let has_begun = begun.await.is_ok();
        if has_begun {
            // A file that a registered mount has open keeps its space, unless it is overwritten.
            let is_evicted = chance(0.7) && evict(&mount).await;
            let (reuse_ends, reuse) = tokio::sync::oneshot::channel::<()>();
            self.spawn(&other, async move |workload, program| {
                let _reuse_ends = reuse_ends;
                match is_evicted {
                    true => file.delete(program).await?,
                    false => file.write_again(program).await?,
                }
                sleep(FREEING_TIME).await;
                workload.large_files.add(program).await.map(drop)
            });
            drop(timeout(SUSPENSION_LIMIT, reuse).await);
        }
        mount.suspension.set(Suspension::None);
        has_begun
    }

    fn new_name(&self) -> Link {
        self.directories.update(|count| count + 1);
        link(Ino::ROOT, format!("directory{}", self.directories.get()))
    }

    /// The path of a directory that no rename or link enters or leaves. It may not exist.
    pub(crate) fn any_directory(&self) -> String {
        format!("/directory{}", draw(0..=self.directories.get()))
    }

    async fn use_private_files(&self, program: &Program) -> Result<(), Errno> {
        let own = self.private_files.borrow().iter().position(|it| program.is_of(&it.owner));
        let mut files = match own {
            Some(at) => self.private_files.borrow_mut().swap_remove(at),
            None => PrivateFiles::create(program, &self.new_name()).await?,
        };
        files.step(program).await?;
        self.private_files.borrow_mut().push(files);
        Ok(())
    }

    async fn raise_register(self: &Rc<Self>, program: &Program) -> Result<(), Errno> {
        let mut own = self.registers.borrow().clone();
        own.retain(|register| program.is_of(&register.writer));
        let register = match own.get(draw(0..REGISTERS)) {
            Some(register) => register.raise(program).await.map(|()| Rc::clone(register))?,
            None => {
                let new = Rc::new(Register::create(program, &self.new_name()).await?);
                self.registers.borrow_mut().push(Rc::clone(&new));
                new
            }
        };
        self.read_everywhere(&register);
        Ok(())
    }

    fn read_everywhere(self: &Rc<Self>, register: &Rc<Register>) {
        for mount in self.living_mounts().iter().filter(|_| chance(0.7)) {
            let register = Rc::clone(register);
            self.spawn(mount, async move |workload, program| {
                register.check(program, register.marks.get(), &workload.anomalies).await?;
                if register.is_replaced() && chance(0.3) {
                    register.keep_open(program).await?;
                }
                Ok(())
            });
        }
    }

    pub(crate) fn expected(&self) -> Expected {
        Expected {
            marks: self.registers.borrow().iter().map(|register| register.marks.get()).collect(),
            claims: self.races.claims.borrow().clone(),
            large_files: self.large_files.living(),
        }
    }

    /// Returns when a mount has reached the server, and so knows whether it was evicted.
    pub(crate) async fn sync(mount: &Rc<Mount>) {
        loop {
            let program = Program::on(mount);
            match program.sync().await {
                Ok(()) => return,
                Err(_) if program.registration.is_lost.get() => {}
                Err(errno) => fail(mount, errno),
            }
        }
    }

    /// Checks a new mount of the file system or of a clone, when all programs have ended.
    pub(crate) async fn check(&self, mount: &Rc<Mount>, expected: &Expected) {
        let registers = self.registers.borrow().clone();
        let check = async |program: &Program| {
            for (register, marks) in registers.iter().zip(&expected.marks) {
                register.check(program, *marks, &self.anomalies).await?;
            }
            for file in &expected.large_files {
                file.check(program).await?;
            }
            self.races.check(program, &expected.claims).await
        };
        run(mount, check).await;
        self.anomalies.judge();
    }

    /// Checks the final state, and then removes all files.
    pub(crate) async fn check_and_empty(&self, mount: &Rc<Mount>) {
        self.check(mount, &self.expected()).await;
        for files in self.private_files.take().iter().filter(|it| !it.owner.is_lost.get()) {
            run(mount, async |program| files.compare_all(program).await).await;
        }
        run(mount, async |program| program.empty(Ino::ROOT).await).await;
    }

    pub(crate) async fn ensure_empty(mount: &Rc<Mount>) -> Result<(), String> {
        let usage = run(mount, Program::usage).await;
        let has_data = usage.free_bytes + usage.metadata_bytes != usage.total_bytes;
        if has_data || usage.inodes > 1 { Err(format!("{usage:?}")) } else { Ok(()) }
    }
}
