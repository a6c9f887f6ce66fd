<?php

namespace WHMCS\Module\Server\Bettercompute;

use BetterCompute\Shop;
use Closure;
use DateTimeImmutable;
use WHMCS\UsageBilling\Contracts\Metrics\MetricInterface;
use WHMCS\UsageBilling\Contracts\Metrics\ProviderInterface;
use WHMCS\UsageBilling\Metrics\Metric;
use WHMCS\UsageBilling\Metrics\Units\FloatingPoint;
use WHMCS\UsageBilling\Metrics\Usage;

/** Gives WHMCS's usage billing the ledger's sums. A tenant is an order. */
final class LedgerMetrics implements ProviderInterface
{
    // WHMCS keeps the last value that it has collected in a month, and the ledger books a day after its end in UTC.
    // So each month reports days that are this much earlier, and none is lost between two months in any time zone.
    private const DELAY = '-2 days';
    private const METRICS = [
        'overage_gb' => ['Traffic beyond the allowance', 'GB'],
        'extras' => ['Extras', 'unit'],
        'cost' => ['Total cost', 'unit'],
    ];

    /** @param Closure(): Shop $connect */
    public function __construct(private Closure $connect, private DateTimeImmutable $now = new DateTimeImmutable())
    {
    }

    public function metrics(): array
    {
        $metrics = [];
        foreach (self::METRICS as $name => [$title, $unit]) {
            $units = new FloatingPoint($unit, $unit, $unit);
            $metrics[] = new Metric($name, $title, MetricInterface::TYPE_PERIOD_MONTH, $units);
        }
        return $metrics;
    }

    public function usage(): array
    {
        $booked = $this->booked();
        return array_combine(array_keys($booked), array_map($this->withUsage(...), array_keys($booked), $booked));
    }

    public function tenantUsage($tenant): array
    {
        return $this->withUsage((string) $tenant, $this->booked((string) $tenant)[$tenant] ?? Shop::noUsage());
    }

    /**
     * Returns what a terminated order's metrics of this month come to, as lines of text. None: it owes nothing.
     *
     * WHMCS's last invoice has only what the ledger has booked, which lacks the last day and the month's overage.
     */
    public static function finalUsage(Shop $shop, string $client, string $order, bool $hasPrice): array
    {
        $current = $shop->usageSoFar($client, $order);
        // The metrics begin in the month before, whose last day may not be booked yet either.
        $from = (new DateTimeImmutable("{$current['month']}-01"))->modify(self::DELAY);
        $previous = $shop->usageSoFar($client, $order, $from->format('Y-m'));
        $reported = $shop->bookedUsage($from->format('Y-m-01'), $from->format('Y-m-d'), $order, $client);
        $lines = [];
        foreach (self::METRICS as $name => [$title, $unit]) {
            $sum = round($current[$name] + $previous[$name] - ($reported[$order][$name] ?? 0), 2);
            if ($sum > 0 && !($name === 'cost' && $hasPrice)) {
                $lines[] = sprintf('%s in %s: %.2F %s', $title, $current['month'], $sum, $unit);
            }
        }
        return $lines;
    }

    private function booked(?string $order = null): array
    {
        $day = fn (string $month) => $this->now
            ->modify("first day of $month month")
            ->modify(self::DELAY)
            ->format('Y-m-d');
        return ($this->connect)()->bookedUsage($day('this'), $day('next'), $order);
    }

    private function withUsage(string $order, array $sums): array
    {
        // A correction can make a sum negative, and WHMCS gives no credit for usage.
        if (($owed = round(-min($sums['extras'], $sums['cost']), 2)) > 0) {
            logActivity(sprintf('The usage of %s is %.2F below 0 this month. If that stays, credit it.', $order, $owed));
        }
        $fill = fn (MetricInterface $metric) => $metric->withUsage(new Usage(max(0, $sums[$metric->systemName()])));
        return array_map($fill, $this->metrics());
    }
}
