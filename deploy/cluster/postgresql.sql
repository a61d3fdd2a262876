-- sudo -u postgres psql < postgresql.sql; then set the password with \password foglearn.
-- Both coordinators use this one role, so that a new leader may end the sessions of a frozen one.
CREATE ROLE foglearn LOGIN;
CREATE DATABASE foglearn OWNER foglearn;
