//! Backup files, and the folders and containers that store them.
