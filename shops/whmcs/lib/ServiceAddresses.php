<?php

namespace WHMCS\Module\Server\Bettercompute;

use BetterCompute\Shop;
use WHMCS\Database\Capsule;
use WHMCS\Service\Addon;

/** Keeps a service's Dedicated IP and Assigned IPs, which WHMCS's pages, e-mails and search read. */
final class ServiceAddresses
{
    /** Stores the addresses of a service's or an addon's VM. Without a VM, it clears them. */
    public static function save(array $params, ?array $instance): void
    {
        $fields = self::fieldsOf($instance);
        if (empty($params['addonId'])) {
            Capsule::table('tblhosting')->where('id', $params['serviceid'])->update($fields);
        } else {
            self::saveOfAddon($params['model'], $fields);
        }
    }

    /** Follows what no command of WHMCS has caused: a paid change that has waited, a recovery, or the staff's work. */
    public static function refresh(Shop $shop, int $serverId): void
    {
        $found = [];
        foreach ($shop->rows('instances') as $instance) {
            if ($instance['state'] !== 'deleting' && !$instance['left_over']) {
                $found["{$instance['owner']} {$instance['reference']}"] = self::fieldsOf($instance);
            }
        }
        // A service whose VM is not listed keeps what it has: it may be moving to another client.
        $of = fn (object $row, string $kind) => $found["{$shop->customerPrefix()}$row->userid $kind-$row->id"] ?? null;
        $columns = ['id', 'userid', 'dedicatedip', 'assignedips'];
        foreach (Capsule::table('tblhosting')->where('server', $serverId)->get($columns) as $row) {
            if (($fields = $of($row, 'vps')) && array_diff_assoc($fields, (array) $row)) {
                Capsule::table('tblhosting')->where('id', $row->id)->update($fields);
            }
        }
        foreach (Capsule::table('tblhostingaddons')->where('server', $serverId)->get(['id', 'userid']) as $row) {
            if ($fields = $of($row, 'addon')) {
                self::saveOfAddon(Addon::find($row->id), $fields);
            }
        }
    }

    private static function fieldsOf(?array $instance): array
    {
        $addresses = $instance === null ? [] : explode(', ', Shop::addressesOf($instance));
        return ['dedicatedip' => array_shift($addresses) ?? '', 'assignedips' => implode("\n", $addresses)];
    }

    /** An addon has no such columns, so these become custom fields of one line. */
    private static function saveOfAddon(object $addon, array $fields): void
    {
        $addon->serviceProperties->save([
            'Dedicated IP' => $fields['dedicatedip'],
            'Assigned IPs' => str_replace("\n", ', ', $fields['assignedips']),
        ]);
    }
}
