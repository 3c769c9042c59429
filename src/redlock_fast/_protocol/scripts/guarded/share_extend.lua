-- Runs readers/share_extend.lua, unless this master may have lost keys.
--
-- KEYS, ARGV  as in that script
--
-- Replies     as that script does
-- Errors      those of includes/guard.lua

include '../includes/guard.lua'
include '../readers/share_extend.lua'
