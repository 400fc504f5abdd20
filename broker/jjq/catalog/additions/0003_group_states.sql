-- What a group's next coordinator must know, and when the group was last used. A group may have no row.
CREATE TABLE IF NOT EXISTS group_states (
    name TEXT PRIMARY KEY,
    revision TEXT NOT NULL,         -- changes with the membership, so that two coordinators cannot both change it
    generation INTEGER NOT NULL,    -- of the membership, which is void if the group has another
    members_until INTEGER NOT NULL, -- the coordinator renews this while the group has members
    used_at INTEGER NOT NULL,
    has_epochs INTEGER NOT NULL,    -- 1 if the last commit had leader epochs
    membership TEXT NOT NULL        -- JSON, or empty without members
);
