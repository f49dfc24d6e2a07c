mod backups;
mod damage;
mod formats;
mod races;
mod simulated;
mod stores;
mod volume;
