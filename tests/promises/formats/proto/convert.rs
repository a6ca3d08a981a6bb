mod enums;
mod migration;
mod packed;
mod provenance;
mod topology;
